"""The layout of a run directory. No other module spells its paths."""

import os
import pathlib
import re

SYNCER = 'syncer'
EVALUATOR = 'evaluator'
PROGRAM = 'program'  # The owner of the checkpoints of `one_program`.
VIRTUAL = 'virtual'  # The owner of the checkpoints of virtual time.
SITES = 'eval_sites'  # The metrics of sites on their own held-out data.
BEST = 'best'  # In place of a step, it selects `RunDir.best`.
_CHECKPOINT = r'(shards/[0-9]+/)?checkpoints/[^/]+/[0-9]+'
_ABANDONED = '-abandoned-'  # It is between a milestone's step and a number.
_LABEL = rf'[0-9]+({_ABANDONED}[0-9]+)?'
_KEPT = rf'milestones/{_LABEL}/((shard|outer)_[0-9]+|model_state)|branch/(model|outer)'
_PARAMETERS = (
  r'(model|best|model_state|island_state|outer|frozen|initial|shards/model_[0-9]+'
  rf'|{_KEPT})(\.superseded)?(\.previous)?'
)
_ARCHIVED = (
  rf'{_KEPT}|profiles/.+|.+\.earlier|(shards/[0-9]+/)?'
  r'(tape/[^/]+\.sealed/[0-9]+\.jsonl\.gz|tape/payloads/.+|metrics/tensorboard/.+)'
)
_LOG = r'(shards/[0-9]+/)?metrics/.+\.jsonl|logs/[^/]+\.log'


def island_name(index: int) -> str:
  """Returns the name under which an island stores its files."""
  return f'island_{index}'


def parse_step(text: str) -> int | str | None:
  """Returns a step, BEST or the label of an abandoned milestone, or else None."""
  if text.isdecimal():
    return int(text)
  return text if text == BEST or re.fullmatch(_LABEL, text) else None


def abandoned_label(step: int, attempt: int) -> str:
  """Returns the name of a milestone whose steps a resume has trained again."""
  return f'{step}{_ABANDONED}{attempt}'


def step_of(label: int | str) -> int:
  """Returns the step of a milestone, which may have been abandoned."""
  return int(str(label).partition(_ABANDONED)[0])


# These take the path of an event log.


def sealed_folder(log: pathlib.Path) -> pathlib.Path:
  return log.with_suffix('.sealed')


def sealed_segment(log: pathlib.Path, number: int) -> pathlib.Path:
  return sealed_folder(log) / f'{number:06d}.jsonl.gz'


def recovery_cache(log: pathlib.Path, digest: str) -> pathlib.Path:
  return sealed_folder(log) / f'recovery-{digest}.json.gz'


def recovery_caches(log: pathlib.Path) -> list[pathlib.Path]:
  return sorted(sealed_folder(log).glob(recovery_cache(log, '*').name))


class _Entry:
  """A fixed path below the root of a `RunDir`."""

  def __init__(self, name: str) -> None:
    self._name = name

  def __get__(self, run_dir: 'RunDir', owner: object = None) -> pathlib.Path:
    return run_dir.root / self._name


class RunDir:
  """The paths of one run. Asking for a path creates nothing.

  `RunDir()` gives them relative to the run directory, for use in messages.
  """

  config = _Entry('config.json')
  code = _Entry('code.json')  # The folders of the user's modules.
  modules = _Entry('modules')  # Their copy, for the nodes of a Ray cluster.
  provenance = _Entry('provenance')
  started = _Entry('started.json')
  token = _Entry('token')
  advertised = _Entry('advertised.json')  # What all invitations contain.
  certificate = _Entry('syncer.certificate.pem')
  private_key = _Entry('syncer.key.pem')
  participants = _Entry('participants.json')
  location = _Entry('location.json')  # Tells the folder from a copy of it.
  joined = _Entry('joined')  # In an island's own folder: the ID of its run.
  syncer_address = _Entry('syncer.address')
  status_address = _Entry('status.address')
  processes = _Entry('processes.json')
  summary = _Entry('summary.json')
  unreturned = _Entry('unreturned')  # A virtual run finished after a signal.
  diverged = _Entry('diverged.txt')  # The error of a sweep's run.
  report = _Entry('report.html')
  model = _Entry('model')
  best = _Entry('best')  # The model with the lowest held-out loss.
  # The same, before the held-out data changed.
  earlier_best = _Entry('best_earlier')
  model_state = _Entry('model_state')
  island_state = _Entry('island_state')  # One island's trained model state.
  frozen = _Entry('frozen')  # The parameters that are not trained.
  milestones = _Entry('milestones')
  outer = _Entry('outer')  # The outer optimizer's last state in virtual time.
  branch = _Entry('branch')  # What a branch has copied from its parent.
  branch_source = _Entry('branch/parent.txt')
  branch_model = _Entry('branch/model')
  branch_outer = _Entry('branch/outer')
  initial = _Entry('initial')  # The parameters that `params=` gave.
  own_task = _Entry('provenance/task_object')  # The task object's class.
  own_optimizer = _Entry('provenance/own_optimizer')  # If the task has one.
  work = _Entry('provenance/digests')  # Digests of the run's code and data.
  tensors = _Entry('provenance/tensors.json')
  island_rule = _Entry('island_rule.json')  # The sketch of the first loop's.
  model_record = _Entry('provenance/model.json')
  wandb = _Entry('wandb.json')  # The W&B run, and what it has received.
  checkpoints = _Entry('checkpoints')
  resumable = _Entry(
    f'checkpoints/{VIRTUAL}/unfinished'
  )  # A virtual run's marker.
  cache = _Entry('cache')  # JAX's compilation cache.
  logs = _Entry('logs')
  tapes = _Entry('tape')
  syncer_tape = _Entry('tape/syncer.jsonl')
  chaos_tape = _Entry('tape/chaos.jsonl')
  progress = _Entry('tape/progress.json.gz')  # The cached history.
  payloads = _Entry('tape/payloads')
  metrics = _Entry('metrics')
  reported = _Entry('metrics/reported')  # Of islands with another disk.
  syncer_metrics = _Entry('metrics/syncer.jsonl')
  evaluator_metrics = _Entry('metrics/evaluator.jsonl')
  site_metrics = _Entry(f'metrics/{SITES}.jsonl')
  counters = _Entry('metrics/counters.json')  # As Prometheus last saw them.
  spike = _Entry('metrics/spike.json')  # A loss spike that is not over.
  shards = _Entry('shards')
  gathered = _Entry('shards/gathered.json')  # The digest of all shards' model.
  runtime = _Entry('run')  # Locks, heartbeats and markers of live processes.
  lock = _Entry('run/lock')
  # It shows that the user has trained in this directory.
  seal = _Entry('run/seal')
  sealed = _Entry('run/sealed')  # The empty file whose inode the seal covers.
  incoming = _Entry('run/incoming')  # A best model that an island is sending.
  edit_lock = _Entry('run/edit.lock')
  presence = _Entry('run/present.lock')
  slurm = _Entry('slurm')  # The logs and exit codes of Slurm jobs.
  deferred = _Entry('run/deferred.json')  # What was left in the bucket.
  deferred_lock = _Entry('run/deferred.lock')
  fetch_lock = _Entry('run/fetch.lock')
  last_outcome = _Entry('run/outcome')  # Of the last `train` or `syncer`.
  uploads = _Entry('run/uploads.json')  # Only in the staging folder of a URL.

  def __init__(self, root: str | os.PathLike[str] = '') -> None:
    self.root = pathlib.Path(root)

  def _below_seal(self, folder: pathlib.Path) -> pathlib.Path:
    seal = self.seal.read_bytes() if self.seal.exists() else b''
    return folder / seal.hex()[:16]

  @property
  def own_cache(self) -> pathlib.Path:
    """The part of `cache` that did not come with a copy of the directory."""
    return self._below_seal(self.cache)

  @property
  def own_modules(self) -> pathlib.Path:
    """The same part of `modules`."""
    return self._below_seal(self.modules)

  @staticmethod
  def is_checkpoint(relative: str) -> bool:
    return bool(re.fullmatch(_CHECKPOINT, relative))

  @staticmethod
  def is_sealed(relative: str) -> bool:
    """Returns whether a folder appears by a rename and then never changes."""
    return bool(re.fullmatch(f'{_CHECKPOINT}|{_PARAMETERS}', relative))

  @staticmethod
  def is_archived(relative: str) -> bool:
    """Returns whether a resumed run neither reads nor changes a path."""
    return bool(re.fullmatch(_ARCHIVED, relative))

  @staticmethod
  def is_log(relative: str) -> bool:
    """Returns whether a file of lines only grows, and a resume needs only its end."""
    return bool(re.fullmatch(_LOG, relative))

  @staticmethod
  def is_kept(relative: str) -> bool:
    """Returns whether a path is part of a milestone or of a branch point."""
    return bool(re.fullmatch(_KEPT, relative))

  def shard(self, shard: int) -> 'RunDir':
    """Returns the directory of a syncer shard; shard 0 uses the run's own."""
    return RunDir(self.shards / str(shard)) if shard else self

  def shard_model(self, shard: int) -> pathlib.Path:
    return self.shards / f'model_{shard}'

  def milestone(self, step: int | str, shard: int) -> pathlib.Path:
    return self.milestones / str(step) / f'shard_{shard}'

  def milestone_outer(self, step: int | str, shard: int) -> pathlib.Path:
    return self.milestones / str(step) / f'outer_{shard}'

  def milestone_state(self, step: int | str) -> pathlib.Path:
    return self.milestones / str(step) / 'model_state'

  def followed(self, identity: str) -> pathlib.Path:
    """Returns the folder of an island that has followed its run to a branch."""
    return self.root / 'branches' / identity

  def last_trained(self) -> 'RunDir':
    """Returns the folder in which an island has saved a checkpoint last.

    That is this one, unless the island has followed its run to a branch.
    """
    followed = map(RunDir, sorted(self.root.glob('branches/*')))
    candidates = [x for x in followed if x.joined.exists()]
    if not candidates or (self.config.exists() and not self.joined.exists()):
      return self
    return max([self, *candidates], key=RunDir._saved_at)

  def _saved_at(self) -> float:
    saved = (x for x in self.checkpoints.glob('*/*') if x.name.isdecimal())
    return max((x.stat().st_mtime for x in saved), default=0.0)

  # `who` is SYNCER, EVALUATOR or an `island_name`.

  def tape_of(self, who: str) -> pathlib.Path:
    return self.tapes / f'{who}.jsonl'

  def metrics_of(self, who: str) -> pathlib.Path:
    return self.metrics / f'{who}.jsonl'

  def tensorboard_of(self, who: str) -> pathlib.Path:
    return self.metrics / 'tensorboard' / who

  def checkpoints_of(self, who: str) -> pathlib.Path:
    return self.checkpoints / who

  def log(self, process: str) -> pathlib.Path:
    return self.logs / f'{process}.log'

  def heartbeat(self, role: str, index: int) -> pathlib.Path:
    return self.runtime / f'{role}_{index}.alive'

  def reading(self, role: str, index: int) -> pathlib.Path:
    """Returns the file that a starting process touches while it reads data."""
    return self.runtime / f'{role}_{index}.reading'

  def starts(self, island: int) -> pathlib.Path:
    """Returns the file with the start-up times of each incarnation."""
    return self.metrics / 'starts' / f'{island_name(island)}.jsonl'

  def profile(self, island: int) -> pathlib.Path:
    return self.root / 'profiles' / island_name(island)

  def ready(self, island: int) -> pathlib.Path:
    """Returns the marker that an island leaves when it has compiled."""
    return self.runtime / f'{island_name(island)}.ready'

  def outcome(self, island: int) -> pathlib.Path:
    """Returns the file in which an island records why it ended."""
    return self.runtime / f'{island_name(island)}.outcome'

  def outputs(self) -> tuple[pathlib.Path, ...]:
    """Returns the files and folders that a new run would overwrite."""
    return (
      self.tapes, self.metrics, self.checkpoints, self.model, self.shards,
      self.processes, self.summary, self.report, self.provenance,
      self.milestones, self.initial, self.best,
      self.model_state, self.frozen, self.wandb,
      self.participants, self.advertised, self.island_state, self.outer,
    )  # fmt: skip

  # These list the files that exist.

  def newest_checkpoints(self, who: str) -> list[pathlib.Path]:
    """Returns the checkpoints of a participant, newest first."""
    return newest_first(self.checkpoints_of(who))

  def ready_markers(self) -> list[pathlib.Path]:
    return sorted(self.runtime.glob('*.ready'))

  def island_tapes(self) -> list[pathlib.Path]:
    return sorted(self.tapes.glob('island_*.jsonl'))

  def metrics_files(self) -> dict[str, pathlib.Path]:
    """Returns the metrics file of each participant, by its name."""
    return {x.stem: x for x in sorted(self.metrics.glob('*.jsonl'))}

  def island_metrics(self) -> dict[int, pathlib.Path]:
    """Returns the metrics file of each island, in order of index."""
    found = {
      int(match[1]): path
      for folder in (self.reported, self.metrics)
      for path in folder.glob('*.jsonl')
      if (match := re.fullmatch(r'island_(\d+)', path.stem))
    }
    return dict(sorted(found.items()))


def newest_first(folder: pathlib.Path) -> list[pathlib.Path]:
  numbered = (x for x in folder.glob('*') if x.name.isdecimal())
  return sorted(numbered, key=lambda x: -int(x.name))
