"""Says in one line which algorithm a run's settings amount to."""

from collections.abc import Callable

from diloco_jax.migrations import logs as migrations
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.analysis import overview

# Returns a setting by its dotted path, or None if the run does not have it.
Setting = Callable[[str], object]

_PART = '__method__:'  # Begins a value that stands for a part of the method.
_ADAMW, _MUON, _NESTEROV = 'AdamW', 'Muon and AdamW', 'Nesterov momentum'
# The inner and the outer optimizer of each method in `methods.METHODS`.
OPTIMIZERS = {
  'muloco': (_MUON, _NESTEROV),
  'isoloco': (_ADAMW, _NESTEROV),
  'sparseloco': (_ADAMW, 'SGD'),
  'demo': ('SGD', 'sign SGD'),
  'eager': (_ADAMW, _NESTEROV),
  'elastic': (_ADAMW, 'SGD'),
  'des_loc': (_ADAMW, 'SGD'),
  'scaffold': (_ADAMW, 'SGD'),
  'qsr': (_ADAMW, 'SGD'),
  'spes': (_ADAMW, 'SGD that blends similar experts'),
  'splus': ('SPlus and AdamW', _NESTEROV),
  'fedasync': (_ADAMW, 'FedAsync'),
  'fedbuff': (_ADAMW, 'FedBuff'),
  'delayed_nesterov': (_ADAMW, 'delayed Nesterov momentum'),
  'cgad': (_ADAMW, 'CGAD'),
  'fednova': ('SGD', 'FedNova'),
  'fedstale': (_ADAMW, 'FedStale'),
  'decoupled_diloco': (_ADAMW, _NESTEROV),
  'decoupled_muloco': (_MUON, _NESTEROV),
  'diloco': (_ADAMW, _NESTEROV),
  'local_adamw': (_ADAMW, 'SGD'),
  'parallel_adamw': (_ADAMW, 'SGD'),
  'parallel_muon': (_MUON, 'SGD'),
  'parallel_elastic': ('SGD', _ADAMW),
  'parallel_elastic_muon': ('SGD', _MUON),
  'fedavg': ('SGD', 'SGD'),
  'fedadam': ('SGD', 'FedAdam'),
}


def _name(setting: Setting, path: str) -> str:
  """Returns a setting's value, or whose code it stands for."""
  value = str(setting(path))
  if value.startswith(_PART):
    known = OPTIMIZERS.get(str(setting('method')), ())
    paths = 'inner.optimizer', 'outer.rule'
    return dict(zip(paths, known, strict=False)).get(path, "the method's")
  return 'your own' if value.startswith('__object__:') else value


def _values(setting: Setting, section: str, *names: str) -> str:
  found = {x: setting(f'{section}.{x}') for x in names}
  return ', '.join(
    f'{k}={x:.4g}' if isinstance(x, float) else f'{k}={x}'
    for k, x in found.items()
    if x is not None
  )


def _method(setting: Setting) -> str:
  name, args = setting('method'), setting('method_args')
  if not name:
    return f'preset {setting("preset")}'
  names = sorted(args) if isinstance(args, dict) else []
  values = _values(setting, 'method_args', *names)
  if name == 'decoupled_muloco' and not setting('method_args.width'):
    values += f', width={setting("model.width") or 64}'
  return f'method {_name(setting, "method")}' + f' ({values})' * bool(values)


def _inner(setting: Setting, is_the_tasks: bool) -> str:
  name = _name(setting, 'inner.optimizer')
  if name not in ('adamw', 'muon'):
    return name
  if is_the_tasks or setting('task') == 'connect':
    return "the task's"
  rates = ('muon_lr', 'lr') if name == 'muon' else ('lr',)
  values = _values(setting, 'inner', *rates, 'schedule')
  return f'{_MUON if name == "muon" else _ADAMW} ({values})'


def _protocol(setting: Setting) -> str:
  if setting('launch.runtime') == 'one_program' or setting('sync.block'):
    kind = 'lock step'
  elif setting('sync.round_members') == 'each':
    kind = 'asynchronous, one island per merge'
  else:
    kind = f'asynchronous rounds at the pace of the {setting("sync.pace") or "majority"}'
  return f'{kind} ({_values(setting, "sync", "period", "fragments")})'


def line(setting: Setting, is_the_tasks: bool = False) -> str:
  """Returns the protocol, the optimizers, the merge, the codecs and the guards.

  Args:
    setting: Reads the run's configuration.
    is_the_tasks: Whether the task has an inner optimizer of its own.
  """
  parts = [f'inner optimizer: {_inner(setting, is_the_tasks)}']
  if setting('inner.lr_reason') and not parts[0].endswith("the task's"):
    parts.append(f'learning rate: {setting("inner.lr_reason")}')
  if setting('preset') == 'data_parallel':
    return '; '.join([_method(setting), 'protocol: data parallelism', *parts])
  outer = _name(setting, 'outer.rule')
  if ':' not in str(setting('outer.rule')):
    rates = ('lr',) if outer == 'sgd' else ('lr', 'momentum')
    outer += f' ({_values(setting, "outer", *rates)})'
  up, down = (_name(setting, f'sync.{x}') for x in ('upload', 'download'))
  has_guards = setting('sync.guards') is not False
  has_guards &= setting('launch.runtime') != 'one_program'
  parts += [
    f'outer optimizer: {outer}',
    f'merge: {_name(setting, "sync.merge")}',
    f'adoption: {setting("sync.adopt")}'
    + ', with an island rule' * bool(setting('sync.island_rule')),
    f'codecs: {up} up, {down} down',
    f'guards: {"on" if has_guards else "off"}',
  ]
  return '; '.join(
    [_method(setting), f'protocol: {_protocol(setting)}', *parts]
  )


def _has_own_optimizer(run: overview.Overview) -> bool:
  is_marked = RunDir(run.workdir).own_optimizer.exists()
  return is_marked or migrations.had_own_optimizer(run.rows)


def of_run(run: overview.Overview) -> str:
  """Returns the line that a stored run has printed at its start."""
  return line(run.setting, _has_own_optimizer(run))


def of_baseline(run: overview.Overview) -> str | None:
  """Returns the optimizer, learning rate and schedule of a data-parallel run."""
  method = str(run.setting('method'))
  is_elastic = method.startswith('parallel_elastic') and method in OPTIMIZERS
  if run.setting('preset') != 'data_parallel' and not is_elastic:
    return None
  path = 'outer.rule' if is_elastic else 'inner.optimizer'
  if method in OPTIMIZERS and str(run.setting(path)).startswith(_PART):
    rates = _values(run.setting, 'method_args', 'lr', 'adam_lr')
    return f'{_name(run.setting, path)} ({rates}, schedule=wsd)'
  return _inner(run.setting, _has_own_optimizer(run))
