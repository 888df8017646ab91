"""Keeps the import paths and names of earlier releases working.

Importing an old path gives the very module that is now at the new one. A name
that it no longer defines is loaded from `compat` when it is asked for.
"""

from collections.abc import Mapping, Sequence
import contextlib
import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import sys
import types

_PREFIX = 'diloco_jax.'

# The packages of version 0.8.0 that have moved together with their modules.
_PACKAGES = {
  'launch.assembly': 'runs.assembly',
  'launch.benchmark': 'commands.benchmark',
  'launch.cluster': 'cluster',
  'launch.commands': 'commands',
  'launch.corpus': 'runs.corpus',
  'launch.exchange': 'runs.method',
  'launch.one_program': 'runtimes.one_program',
  'launch.planner': 'planner',
  'launch.roles': 'runtimes.roles',
  'launch.rundir': 'runs.directory',
  'launch.saved_models': 'runs.saved_models',
  'launch.sites': 'runtimes.sites',
  'launch.sweeps': 'sweeps',
  'runtime': 'host',
}
# No package takes its place, because `runtimes.virtual` is not its module `virtual`.
_DISSOLVED = 'launch.in_process'
_FROM_ISLAND = {
  'compat': ('anchors', 'rule_anchors', 'sharded_anchors'),
  'island.exchange': (
    'codec_memory', 'codec_programs', 'device_codec', 'device_ops',
    'initial_parameters', 'rule_boundary',
  ),
  'training': (
    'flops', 'frozen', 'gradient_limit', 'inner_optimizer', 'microbatches',
    'model_evaluation', 'muon', 'optimizer_state', 'options', 'placed_model',
    'profiling', 'running_statistics', 'scheduled_optimizer', 'sharding',
    'skipping', 'starting', 'topologies', 'train_state', 'train_step',
    'trainer', 'utilization', 'validation', 'whole_matrices',
  ),
}  # fmt: skip
# The modules of version 0.8.0 that have moved on their own.
_MODULES = {
  'island.multihost.follower': 'island.follower',
  'island.multihost.local_shards': 'training.local_shards',
  'launch.commands.sweep': 'sweeps.sweep',
  'launch.in_process.program': 'runtimes.one_program.entry',
  'launch.in_process.rigid_job': 'runtimes.virtual.rigid_job',
  'launch.in_process.running': 'runtimes.running',
  'launch.in_process.threads': 'runtimes.threads',
  'launch.in_process.virtual': 'runtimes.virtual.run',
  'launch.in_process.virtual_conditions': 'runtimes.virtual.conditions',
  'launch.rundir.loading': 'runs.loading',
  'launch.sweeps.programs': 'runs.assembly.programs',
  **{f'island.{x}': f'{k}.{x}' for k, y in _FROM_ISLAND.items() for x in y},
}

# Old path -> new path, both below the package.
MOVED: dict[str, str] = {
  # Version 0.1.0.
  'config_check': 'config.validation',
  'config_fleet': 'config.fleet',
  'config_islands': 'config.overrides',
  'config_json': 'config.serialization',
  'config_metrics': 'config.metrics',
  'config_shards': 'config.shards',
  'config_tasks': 'config.tasks',
  'config_workdir': 'config.resume',
  'presets': 'config.presets',
  'run_config': 'config.schema',
  'command_help': 'cli.usage',
  'command_line': 'cli.parser',
  'plain_verbs': 'cli.dispatch',
  'protocol.admission': 'protocol.syncer.admission',
  'protocol.adoption': 'protocol.island.adoption',
  'protocol.borrowing': 'protocol.island.step',
  'protocol.donors': 'protocol.syncer.state_transfer',
  'protocol.ending': 'protocol.syncer.shutdown',
  'protocol.frozen': 'protocol.immutable',
  'protocol.guard': 'protocol.syncer.guard',
  'protocol.ids': 'protocol.messages',
  'protocol.island_state': 'protocol.island.state',
  'protocol.island_turn': 'protocol.island.turn',
  'protocol.leases': 'protocol.sample_ranges',
  'protocol.ledger': 'protocol.syncer.samples',
  'protocol.lending': 'protocol.syncer.samples',
  'protocol.membership': 'protocol.syncer.membership',
  'protocol.merging': 'protocol.syncer.merging',
  'protocol.quarantine': 'protocol.syncer.guard.quarantine',
  'protocol.record': 'protocol.immutable',
  'protocol.records': 'protocol.serialization',
  'protocol.recovering': 'protocol.syncer.recovery',
  'protocol.recovery': 'protocol.syncer.tape_reader',
  'protocol.reopening': 'protocol.syncer.recovery',
  'protocol.rounds': 'protocol.syncer.rounds',
  'protocol.schedule': 'protocol.syncer.schedule',
  'protocol.shards': 'protocol.shard_router',
  'protocol.sharing': 'protocol.island.state_transfer',
  'protocol.slots': 'protocol.syncer.slots',
  'protocol.standstill': 'protocol.syncer.machine',
  'protocol.stepping': 'protocol.island.step',
  'protocol.syncer_state': 'protocol.syncer.state',
  'protocol.turn': 'protocol.syncer.turn',
  'protocol.waiting': 'protocol.syncer.slots',
  'launch.accelerators': 'cluster.accelerators',
  'launch.aside': 'host.priority',
  'launch.books': 'runs.directory.report',
  'launch.connecting': 'runtimes.roles.client',
  'launch.evaluating': 'runtimes.roles.evaluator',
  'launch.following': 'runtimes.roles.island',
  'launch.gathering': 'runtimes.roles.multihost',
  'launch.heartbeat': 'cluster.heartbeat',
  'launch.hosts': 'cluster.hosts',
  'launch.injection': 'cluster.fault_injection',
  'launch.islanding': 'runtimes.roles.island',
  'launch.joining': 'commands.join',
  'launch.loading': 'runs.loading',
  'launch.meeting': 'cluster.discovery',
  'launch.operations': 'planner.estimate',
  'launch.plan_report': 'planner.report',
  'launch.planning': 'planner.estimate',
  'launch.processes': 'cluster.processes',
  'launch.ray_cluster': 'cluster.ray_cluster',
  'launch.ray_hosts': 'cluster.ray_hosts',
  'launch.ray_starter': 'cluster.ray_actor',
  'launch.recording': 'runtimes.roles.recorder',
  'launch.reproducing': 'commands.replay',
  'launch.restarts': 'cluster.backoff',
  'launch.results': 'runs.directory.results',
  'launch.saving': 'runs.directory.checkpoints',
  'launch.serving': 'commands.serve',
  'launch.status': 'commands.status',
  'launch.supervision': 'cluster.supervisor',
  'launch.syncing': 'runtimes.roles.syncer',
  'launch.tpu_compiler': 'planner.tpu_compiler',
  'launch.training_run': 'commands.train',
  'launch.verdict': 'cluster.fault_injection',
  'launch.workdir': 'runs.directory.prepare',
  'island.border': 'training.validation',
  'island.boundary': 'island.exchange.device_ops',
  'island.gang': 'island.multihost.group',
  'island.keeping': 'island.checkpoints',
  'island.parts': 'training.local_shards',
  'island.training': 'island.train_loop',
  'island.unfinished': 'island.inflight',
  'simulation.arrays': 'simulation.engine.array_backend',
  'simulation.books': 'simulation.checks.step_history',
  'simulation.bounds_check': 'simulation.checks.bounds',
  'simulation.checkers': 'simulation.checks.suite',
  'simulation.checking': 'simulation.observer',
  'simulation.compute': 'simulation.engine.compute',
  'simulation.contents': 'simulation.engine.symbolic_backend',
  'simulation.coverage': 'simulation.checks.coverage',
  'simulation.fleet.figures': 'simulation.fleet.plots',
  'simulation.fleet.planning': 'simulation.fleet.search',
  'simulation.host': 'simulation.engine.host',
  'simulation.island_host': 'simulation.engine.island_host',
  'simulation.kernel': 'simulation.engine.kernel',
  'simulation.liveness': 'simulation.checks.liveness',
  'simulation.network': 'simulation.engine.network',
  'simulation.replaying': 'simulation.replay',
  'simulation.round_book': 'simulation.checks.round_history',
  'simulation.round_checks': 'simulation.checks.rounds',
  'simulation.sample_checks': 'simulation.checks.samples',
  'simulation.scenario_json': 'simulation.scenario',
  'simulation.spans': 'simulation.checks.step_history',
  'simulation.storage': 'simulation.engine.disk',
  'simulation.striking': 'simulation.engine.fault_injection',
  'simulation.syncer_host': 'simulation.engine.syncer_host',
  'simulation.trace': 'simulation.command',
  'simulation.version_checks': 'simulation.checks.versions',
  'simulation.work_checks': 'simulation.checks.work',
  'simulation.world': 'simulation.engine.world',
  'telemetry.accounting': 'telemetry.analysis.accounting',
  'telemetry.faults': 'telemetry.analysis.faults',
  'telemetry.folder': 'telemetry.analysis.reader',
  'telemetry.lines': 'telemetry.jsonl',
  'telemetry.machine_lines': 'telemetry.event_log.tape_records',
  'telemetry.page': 'telemetry.display.page',
  'telemetry.processes': 'telemetry.process_table',
  'telemetry.progress': 'telemetry.display.progress',
  'telemetry.report': 'telemetry.display.report',
  'telemetry.sentences': 'telemetry.logs',
  'telemetry.summary': 'telemetry.analysis.summary',
  'telemetry.svg': 'telemetry.display.svg',
  'telemetry.view': 'telemetry.analysis.live_reader',
  'status.board': 'status.dashboard',
  'status.curves': 'status.dashboard',
  'status.evidence': 'status.fault_history',
  'status.exposition': 'status.prometheus',
  'status.figures': 'telemetry.analysis.totals',
  'status.script': 'status.page',
  # Commit f1fb748.
  'config.inner': 'config.unused',
  'status.totals': 'telemetry.analysis.totals',
  'launch.priority': 'host.priority',
  'launch.task_factory': 'runs.assembly.task_factory',
  'launch.regrouping': 'runs.assembly.regrouping',
  'launch.user_objects': 'runs.assembly.user_objects',
  'launch.kernels': 'runs.assembly.kernels',
  'launch.unused_settings': 'runs.assembly.unused_settings',
  'launch.shards': 'runs.assembly.shards',
  'launch.departures': 'runs.assembly.departures',
  'launch.layout': 'runs.method.layout',
  'launch.methods': 'runs.method.methods',
  'launch.preparation': 'runs.corpus.preparation',
  'launch.corpus.data_sets': 'compat.data_sets',
  'launch.data_check': 'runs.corpus.data_check',
  'launch.roles.held_out': 'runs.corpus.held_out',
  'launch.exiting': 'runtimes.roles.exiting',
  'launch.client': 'runtimes.roles.client',
  'launch.rundir.heartbeat': 'cluster.heartbeat',
  'launch.rundir.read_progress': 'cluster.read_progress',
  'launch.rundir.discovery': 'cluster.discovery',
  'launch.tracking': 'cluster.tracking',
  'launch.fault_injection': 'cluster.fault_injection',
  'launch.rundir.seeding': 'runs.saved_models.seeding',
  'launch.rundir.warm_start': 'runs.saved_models.warm_start',
  'launch.rundir.milestones': 'runs.saved_models.milestones',
  'launch.rundir.newest': 'runs.saved_models.newest',
  'launch.rundir.model_state': 'runs.saved_models.model_state',
  'launch.threads': 'runtimes.threads',
  'launch.virtual': 'runtimes.virtual.run',
  'launch.commands.report': 'runs.directory.report',
  'launch.benchmark.fitting': 'planner.fitting',
  'telemetry.tape': 'telemetry.event_log.tape',
  'telemetry.tape_records': 'telemetry.event_log.tape_records',
  'telemetry.tape_recovery': 'telemetry.event_log.tape_recovery',
  'telemetry.tape_segments': 'telemetry.event_log.tape_segments',
  'telemetry.shards': 'telemetry.event_log.shards',
  'telemetry.run_dir': 'run_dir',
  'disk': 'fs.disk',
  'storage.folders': 'fs.folders',
  'data.inputs.filesystems': 'fs.filesystems',
  'bucket.locations': 'fs.locations',
  'cli.commands': 'cli.dispatch',
  'cli.subcommands': 'cli.specs',
  # Version 0.6.0.
  'protocol.syncer.deviation': 'protocol.syncer.guard.deviation',
  'protocol.syncer.norms': 'protocol.syncer.guard',
  'protocol.syncer.quarantine': 'protocol.syncer.guard.quarantine',
  # Version 0.7.0.
  'launch.planner.host_memory': 'host.host_memory',
  # Version 0.8.0.
  **_MODULES,
  **_PACKAGES,
  # Version 0.9.0.
  'sweeps.programs': 'runs.assembly.programs',
}

# Module of `compat` -> the old paths of the modules that it has names for.
ADAPTERS = {
  'cli': ('command_help', 'command_line', 'main', 'plain_verbs'),
  'config': ('config_check', 'config_metrics', 'config_tasks', 'run_config'),
  'data_sets': (
    'launch.assembly', 'launch.corpus.data_check', 'launch.corpus.preparation',
  ),
  'island': (
    'island.train_loop', 'launch.connecting', 'launch.islanding',
    'launch.roles.island',
  ),
  'moved_names': (
    'data.token_cache.folders', 'data.token_cache.manifest', 'launch.role',
    'launch.unused_settings', 'telemetry.jsonl', 'launch.cluster.accelerators',
    'launch.planner.device_memory', 'launch.sweeps.design',
  ),
  'opening': (
    'launch.results', 'launch.rundir.prepare', 'launch.rundir.results',
    'launch.rundir.virtual_runs', 'launch.workdir',
  ),
  'run_dir': (
    'config_workdir', 'launch.heartbeat', 'launch.injection', 'launch.meeting',
    'launch.saving', 'launch.shards', 'launch.status', 'launch.supervision',
    'storage.payloads', 'telemetry.folder',
    'telemetry.report', 'telemetry.shards', 'telemetry.summary',
  ),
  'shipped': ('config.files', 'config.shipped'),
  'status': ('status.dashboard', 'status.fault_history'),
  'syncer': (
    'protocol.syncer.data_sets', 'protocol.syncer.deviation',
    'protocol.syncer.membership', 'protocol.syncer.norms',
    'protocol.syncer.rounds', 'protocol.syncer.slots', 'protocol.syncer.turn',
  ),
  'telemetry': (
    'status.board', 'status.figures', 'status.page', 'telemetry.accounting',
    'telemetry.analysis.accounting', 'telemetry.analysis.summary',
    'telemetry.analysis.sites', 'telemetry.svg',
  ),
}  # fmt: skip
# Old path -> a class, and its methods that are now in the adapter's class of that name.
_METHODS = {
  'protocol.syncer.turn': (
    'Turn',
    'broadcast is_catching_up is_stale is_whole stride_of wanted',
  ),
}
_ADAPTER_OF = {old: name for name, paths in ADAPTERS.items() for old in paths}
_EXTENDED = {*_ADAPTER_OF, *(old.rpartition('.')[0] for old in MOVED)}


_IN_0_8 = {new: old for old, new in (_MODULES | _PACKAGES).items()}


def _translated(path: str, table: Mapping[str, str]) -> str:
  """Replaces the longest prefix of a dotted path that a table has."""
  if path in table or '.' not in path:
    return table.get(path, path)
  package, _, name = path.rpartition('.')
  return f'{_translated(package, table)}.{name}'


def _new_path(old: str) -> str:
  return MOVED.get(old) or _translated(old, _PACKAGES)


def name_in_0_8(module: str) -> str:
  """Returns the full name that a module had in version 0.8."""
  if not module.startswith(_PREFIX):
    return module
  return _PREFIX + _translated(module.removeprefix(_PREFIX), _IN_0_8)


def _adapter(old: str) -> types.ModuleType:
  return importlib.import_module(f'{_PREFIX}compat.{_ADAPTER_OF[old]}')


class _Method:
  """A released method, which is loaded from `compat` when it is asked for."""

  def __init__(self, old: str, name: str) -> None:
    self._old = old
    self._name = name

  def __get__(self, instance: object, owner: type) -> object:
    methods = getattr(_adapter(self._old), _METHODS[self._old][0])
    return getattr(methods, self._name).__get__(instance, owner)


def _extend(module: types.ModuleType, old: str) -> None:
  """Makes `module` offer the submodules and names that were at `old`."""
  own = vars(module).get('__getattr__')

  def find(name: str) -> object:
    path = f'{old}.{name}'.lstrip('.')
    if path in MOVED or path == _DISSOLVED:
      return importlib.import_module(_PREFIX + path)
    if old in _ADAPTER_OF and (name == '__all__' or not name.startswith('_')):
      names = _adapter(old).NAMES[old]
      if name == '__all__':  # For `import *`.
        found = [*vars(module), *names]
        with contextlib.suppress(AttributeError):  # It may have two old paths.
          found += own(name) if own else ()
        return [x for x in found if not x.startswith('_')]
      if name in names:
        return names[name]
    if own:
      return own(name)
    raise AttributeError(
      f'module {module.__name__!r} has no attribute {name!r}'
    )

  vars(module)['__getattr__'] = find
  owner, methods = _METHODS.get(old, ('', ''))
  for name in methods.split():
    setattr(getattr(module, owner), name, _Method(old, name))


class _ExtendingLoader(importlib.machinery.SourceFileLoader):
  """Loads a module that has lost some of its names or submodules."""

  def exec_module(self, module: types.ModuleType) -> None:
    super().exec_module(module)
    _extend(module, name_in_0_8(self.name).removeprefix(_PREFIX))


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
  def find_spec(
    self,
    fullname: str,
    path: Sequence[str] | None,
    target: types.ModuleType | None = None,
  ) -> importlib.machinery.ModuleSpec | None:
    old = fullname.removeprefix(_PREFIX)
    if old == fullname:
      return None
    if old == _DISSOLVED:
      return importlib.machinery.ModuleSpec(fullname, self, is_package=True)
    if (new := _new_path(old)) != old:
      exists = old in MOVED or importlib.util.find_spec(_PREFIX + new)
      return importlib.machinery.ModuleSpec(fullname, self) if exists else None
    if name_in_0_8(fullname).removeprefix(_PREFIX) in _EXTENDED:
      spec = importlib.machinery.PathFinder.find_spec(fullname, path)
      if spec and isinstance(spec.loader, importlib.machinery.SourceFileLoader):
        spec.loader = _ExtendingLoader(fullname, spec.loader.path)
        return spec
    return None

  def exec_module(self, module: types.ModuleType) -> None:
    # The import system returns whatever is in `sys.modules` afterwards.
    old = module.__name__.removeprefix(_PREFIX)
    if old != _DISSOLVED:
      new = importlib.import_module(_PREFIX + _new_path(old))
      sys.modules[module.__name__] = new
      module = new
    if old in _EXTENDED:
      _extend(module, old)

  def get_code(self, fullname: str) -> types.CodeType | None:
    """Lets `python -m` run a module by its old path."""
    new = _PREFIX + _new_path(fullname.removeprefix(_PREFIX))
    loader = getattr(importlib.util.find_spec(new), 'loader', None)
    has_source = isinstance(loader, importlib.machinery.SourceFileLoader)
    return loader.get_code(new) if loader and has_source else None


def install() -> None:
  """Makes the old paths importable. The package calls this last."""
  sys.meta_path.insert(0, _Finder())
  _extend(sys.modules['diloco_jax'], '')
