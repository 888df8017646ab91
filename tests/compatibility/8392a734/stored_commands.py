"""The commands that start or resume the stored runs of a language model."""


def flags(*settings):
  return tuple(f'--config.{x}' for x in settings)


_SHRUNK = flags(
  'islands=2', 'steps=48', 'model.width=4', 'model.depth=1', 'model.heads=1',
  'model.tie_embeddings=True', 'data.path=corpus.txt', 'data.cache_dir=cache',
  'data.sequence=16', 'data.batch=4', 'inner.warmup_steps=4',
  'sync.fragments=2', 'sync.period=4', 'checkpoint.keep=1',
  'metrics.final_eval_tokens=256', 'metrics.tensorboard=False',
  'metrics.status_port=-1',
)  # fmt: skip
_LONGER = flags('steps=48')
_THREADS = flags('launch.runtime=threads', 'launch.step_floor_ms=100')
_VIRTUAL = flags('launch.runtime=virtual')
_PROGRAM = flags('launch.runtime=one_program')
_MUON = flags('inner.optimizer=muon')
_JOB = flags('preset=data_parallel', 'checkpoint.keep_every=16')

# The config and the flags of each run. All but the first were interrupted.
RUNS = {
  'killed': ('config.py', (*_LONGER, *flags('launch.step_floor_ms=400'))),
  'muloco': ('muloco', (*_SHRUNK, *_VIRTUAL)),
  'isoloco': ('isoloco', (*_SHRUNK, *_PROGRAM)),
  'sparseloco': ('sparseloco', (*_SHRUNK, *_THREADS)),
  'revision_2': ('config.py', (*_LONGER, *_VIRTUAL)),
  'revision_2_program': ('config.py', (*_LONGER, *_PROGRAM)),
  'revision_7_job': ('config.py', (*_LONGER, *_VIRTUAL, *_JOB)),
  'reader_1': ('config.py', (*_LONGER, *_VIRTUAL)),
  'reader_1_program': ('config.py', (*_LONGER, *_PROGRAM)),
  'legacy_muon': ('config.py', (*_LONGER, *_VIRTUAL, *_MUON)),
  'legacy_muon_program': ('config.py', (*_LONGER, *_PROGRAM, *_MUON)),
}
# The settings that selected an old behavior. Later releases do not accept them.
_OLD_SWITCHES = {
  'revision_2': ['sync.revision=2'],
  'revision_2_program': ['sync.revision=2'],
  'revision_7_job': ['sync.revision=7'],
  'reader_1': ['data.reader=1'],
  'reader_1_program': ['data.reader=1'],
  'legacy_muon': ['sync.tensors=legacy'],
  'legacy_muon_program': ['sync.tensors=legacy'],
}


def old_switches(name):
  return flags(*_OLD_SWITCHES.get(name, ()))


def train(name):
  config, given = RUNS[name]
  return 'train', f'--config={config}', f'--workdir={name}', *given
