"""The commands that start or resume the stored runs of a language model."""


def flags(*settings):
  return tuple(f'--config.{x}' for x in settings)


_VOCAB = flags('model.vocab=272')
TOKENIZE = (
  'tokenize', '--config=config.py', *_VOCAB, '--train_tokenizer', '--out=tokens',
)  # fmt: skip
_ON_TOKENS = (*_VOCAB, *flags('data.path=tokens', 'sync.fragments=2'))
_SPES = flags(
  'islands=2', 'method=spes', 'model.experts=2', 'model.experts_used=1',
  'model.width=4', 'model.depth=1', 'model.heads=1', 'model.tie_embeddings=True',
  'data.path=corpus.txt', 'data.cache_dir=cache', 'data.sequence=16',
  'data.batch=4', 'sync.period=4', 'checkpoint.keep=1',
  'metrics.final_eval_tokens=256', 'metrics.tensorboard=False',
  'metrics.status_port=-1',
)  # fmt: skip
_VIRTUAL = flags('launch.runtime=virtual')
_STAND_IN = flags(
  'launch.stand_in_for=pretrain:20m@h100:1', 'launch.bandwidth_mbps=20000'
)

# The config and the flags of each run. All but the first were interrupted.
RUNS = {
  'killed': ('config.py', (*_ON_TOKENS, *flags('launch.step_floor_ms=400'))),
  'spes': ('tiny', (*_SPES, *_VIRTUAL)),
  'stand_in': ('config.py', (*_ON_TOKENS, *_VIRTUAL, *_STAND_IN)),
}
SYNCER = (
  'syncer', '--config=config.py', '--workdir=sites', *_ON_TOKENS,
  *flags('launch.address=127.0.0.1'),
)  # fmt: skip
# The first site reads the syncer's tokens, and the second has a copy of them.
INVITATIONS = {
  'site-a': ('--share_data',),
  'site-b': (),
  'revoked': ('--share_data',),
}
SITES = 'site-a', 'site-b'


def train(name):
  config, given = RUNS[name]
  words = f'--config={config}', f'--workdir={name}', *flags('steps=48')
  return 'train', *words, *given


def island(name):
  words = f'--invite={name}.invite', f'--workdir={name}'
  return 'island', *words, *flags(f'data.cache_dir={name}/cache')
