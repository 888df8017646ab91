"""The commands that start or resume the stored runs of a language model."""


def flags(*settings):
  return tuple(f'--config.{x}' for x in settings)


_MODEL = flags(
  'islands=2', 'steps=48', 'model.width=4', 'model.depth=1', 'model.heads=1',
  'model.tie_embeddings=True', 'data.path=corpus.txt', 'data.cache_dir=cache',
  'data.sequence=16', 'data.batch=4', 'sync.period=4',
  'checkpoint.keep=1',
  'metrics.final_eval_tokens=256', 'metrics.tensorboard=False',
  'metrics.status_port=-1',
)  # fmt: skip
_SHRUNK = (*_MODEL, *flags('inner.warmup_steps=4', 'sync.fragments=2'))
_LONGER = flags('steps=48')
_THREADS = flags('launch.runtime=threads', 'launch.step_floor_ms=100')
_VIRTUAL = flags('launch.runtime=virtual')
_PROGRAM = flags('launch.runtime=one_program')
_JOB = flags('preset=data_parallel', 'checkpoint.keep_every=16')

# The config and the flags of each run. All but the first were interrupted.
RUNS = {
  'killed': ('config.py', (*_LONGER, *flags('launch.step_floor_ms=400'))),
  'muon': ('muon_int4', (*_SHRUNK, *_VIRTUAL)),
  'isotropic': ('isotropic_merge', (*_SHRUNK, *_PROGRAM)),
  'topk': ('topk_messages', (*_SHRUNK, *_THREADS)),
  'text_job': ('config.py', (*_LONGER, *_VIRTUAL, *_JOB)),
  'fedbuff': ('tiny', (*_MODEL, *_VIRTUAL, *flags('method=fedbuff'))),
}


def train(name):
  config, given = RUNS[name]
  return 'train', f'--config={config}', f'--workdir={name}', *given
