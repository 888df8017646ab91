"""Fits the learning rates that the user has not chosen to the model and its start.

The first of these that applies decides:

1. A resume keeps its rates. A branch, or a start from an unfinished run, takes that
   run's rates if it has the same optimizer.
2. A published model or that of a complete run gets the rates for fine-tuning.
3. AdamW's rate for the built-in transformer falls with its width.

A start from a complete run never exceeds that run's rates.

docs/presets.md gives the rules, and experiments/studies/rates their evidence.
"""

from collections.abc import Mapping
import contextlib
import contextvars
import pathlib
from typing import NamedTuple, cast

from diloco_jax import scaling_rules
from diloco_jax.config import method as method_lib
from diloco_jax.config import parent
from diloco_jax.config import pretrained
from diloco_jax.config import schema
from diloco_jax.config import tasks
from diloco_jax.config.schema import Flat
from diloco_jax.data import provenance
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub
from diloco_jax.options import is_path
from diloco_jax.run_dir import RunDir
from diloco_jax.scaling_rules import Rate

REASON = 'inner.lr_reason'
PATHS = 'inner.lr', 'inner.muon_lr'
_TRANSFORMERS = tasks.LANGUAGE_MODEL, tasks.MASKED_LANGUAGE_MODEL
_DECLARED = schema.declarations(tasks.LANGUAGE_MODEL)


class TaskObject(NamedTuple):
  """A task that replaces the one that the config names.

  Attributes:
    optimizer_classes: The names of the classes that have its `inner_optimizer`.
      There is none if it has no such method.
    is_text: Whether it derives from a built-in text task.
    is_factory: Whether only its class is known, which has yet to be called.
  """

  optimizer_classes: frozenset[str]
  is_text: bool
  is_factory: bool


task_object = contextvars.ContextVar[TaskObject | None](
  'task_object', default=None
)


class Fitted(NamedTuple):
  """Learning rates by their dotted paths, their reason, and the paths of the others."""

  values: dict[str, float]
  reason: str
  chosen: tuple[str, ...] = ()


def _is_complete(folder: pathlib.Path) -> bool:
  with contextlib.suppress(UserError):
    return hub.read_json(RunDir(folder).summary).get('status') == 'ok'
  return False


def _raises_budget(flat: Flat, stored: Flat) -> bool:
  length = 'data.epochs' if flat.get('data.epochs') else 'steps'
  if flat[length] > stored.get(length, 0):
    return True
  tokens = flat['sync.token_budget']  # It is negative without a limit.
  stored_tokens = stored['sync.token_budget']
  return bool(stored_tokens >= 0 and not 0 <= tokens <= stored_tokens)


def _tasks_share_optimizer(
  flat: Flat, stored: Flat, folder: pathlib.Path
) -> bool:
  """Returns whether neither task has an optimizer of its own, or both have the same."""
  run_dir = RunDir(folder)
  had_optimizer = run_dir.own_optimizer.exists()
  task = task_object.get()
  if had_optimizer and task is not None and run_dir.own_task.exists():
    name = run_dir.own_task.read_text('utf-8', 'replace')
    return name in task.optimizer_classes
  if task is None or task.is_factory:
    # Only the same factory, or a branch, is known to have the same task.
    is_known = is_path(flat['task']) or bool(flat['branch_from'])
    return not had_optimizer or (is_known and flat['task'] == stored['task'])
  return had_optimizer == bool(task.optimizer_classes)


def _is_transformer(flat: Flat) -> bool:
  task = task_object.get()
  return flat['task'] in _TRANSFORMERS and (task is None or task.is_text)


class Origin(NamedTuple):
  """What a run starts from.

  Attributes:
    stored: The settings of the run whose rates it may take, if any.
    source: The `init_from` of the run that it resumes or continues, or else its own.
    reason: Why a rate of `stored` is used.
    is_limit: Whether the rates of `stored` are only upper limits.
    is_complete_transformer: Whether it starts from the built-in transformer of a
      complete run.
    is_repeated: Whether the call asks for the result of the complete run `stored`.
  """

  stored: Flat
  source: str = ''
  reason: str = ''
  is_limit: bool = False
  is_complete_transformer: bool = False
  is_repeated: bool = False

  @classmethod
  def of(cls, flat: Flat, workdir: pathlib.Path | None) -> 'Origin':
    """Returns the origin of a call with these settings in a run directory."""
    if workdir is not None and pretrained.is_run(workdir):
      stored = pretrained.stored_settings(workdir)
      return cls(
        stored,
        str(stored['init_from']),
        str(stored[REASON]),
        is_repeated=_is_complete(workdir) and not _raises_budget(flat, stored),
      )
    if flat['branch_from']:
      folder = parent.Parent.of(flat['branch_from']).folder()
    elif run := pretrained.source_run(flat['init_from'], with_model=False):
      folder = run[0]
    else:
      return cls({}, flat['init_from'])
    stored = pretrained.stored_settings(folder)
    is_complete = not flat['branch_from'] and _is_complete(folder)
    # A factory may have made the transformer, which alone reads the built-in text.
    has_read_text = bool(provenance.fingerprint(RunDir(folder).provenance))
    # A config that is resolved by itself may still be used with that run's task.
    may_be_own = task_object.get() is None and RunDir(folder).own_task.exists()
    is_transformer = has_read_text or (_is_transformer(flat) and not may_be_own)
    return cls(
      stored if _tasks_share_optimizer(flat, stored, folder) else {},
      str(stored['init_from']),
      'that of the run from which it starts',
      is_limit=is_complete,
      is_complete_transformer=is_complete and is_transformer,
    )

  def has_lost_choice(self, path: str, default: float) -> bool:
    """Returns whether a repeated call leaves open a rate that the run was given."""
    if not self.is_repeated or path not in self.stored.get('given', ()):
      return False
    # Without a reason, no rule has fitted a rate, so this default was in effect.
    return bool(self.reason) or self.stored[path] != default

  @property
  def is_pretrained(self) -> bool:
    """Whether the chain of sources ends in a published model, or in a lost run."""
    source, seen = self.source, set()
    with contextlib.suppress(UserError):
      while source not in seen and (
        run := pretrained.source_run(source, with_model=False)
      ):
        seen.add(source)
        source = str(pretrained.stored_settings(run[0])['init_from'])
    return bool(source)


def _of_config(flat: Flat) -> dict[str, Rate]:
  """Returns what each rate of the config drives. That of a user's code is unknown."""
  known: dict[str, dict[str, Rate]] = {
    'adamw': {'inner.lr': Rate.ADAMW},
    'muon': {'inner.muon_lr': Rate.MUON, 'inner.lr': Rate.BESIDE_MUON},
  }
  return known.get(flat['inner.optimizer'], {})


def _stored_rate(
  flat: Flat, stored: Flat, path: str, kind: Rate | None
) -> float | None:
  """Returns the rate with which a stored run has driven the same optimizer."""
  if not stored:
    return None
  reader = 'inner.optimizer' if path in PATHS else 'method'
  if stored[reader] == flat[reader] and path in stored:
    return cast(float, stored[path])
  kinds = _of_config(stored) or method_lib.gallery_rates(stored['method'])
  return next((stored[k] for k, x in kinds.items() if x is kind), None)


def _for_fine_tuning(flat: Flat, kind: Rate) -> float:
  width = flat['model.width']
  rate = scaling_rules.fine_tuning(
    kind, width, has_adapters=bool(flat['lora.rank'])
  )
  if kind is not Rate.FACTOR:
    return rate
  ruled = scaling_rules.values(
    flat['islands'],
    flat['sync.period'] or scaling_rules.PERIOD,
    width,
  )
  return float(f'{rate / ruled.adam_lr:.2g}')


def _by_rule(
  flat: Flat, origin: Origin, kind: Rate | None, default: float
) -> tuple[float, str]:
  """Returns the rate that suits the model and its reason, without any stored rate."""
  is_trained = origin.is_complete_transformer or origin.is_pretrained
  if kind is not None and is_trained and 'model.width' in flat:
    what = 'adapters' if flat['lora.rank'] else 'a pretrained model'
    rate = min(default, _for_fine_tuning(flat, kind))
    return rate, f'the default for fine-tuning {what}'
  if kind is not Rate.ADAMW or not _is_transformer(flat):
    return default, 'the default'
  width = flat['model.width']
  tokens = flat['data.batch'] * flat['data.sequence']
  return (
    min(default, scaling_rules.adamw_limit(width, tokens)),
    f'the default for a width of {width:,} and {tokens:,} tokens in a step',
  )


def _in_new_folder(flat: Flat) -> Origin:
  with contextlib.suppress(UserError):  # A stored run outlives its source.
    return Origin.of(flat, None)
  return Origin({}, flat['init_from'])


def _fitted(
  flat: Flat, origin: Origin, path: str, kind: Rate | None, default: float
) -> tuple[float, str]:
  """Returns a rate and its reason, given the one for a small model.

  Its `kind` is None if the user's own optimizer reads it.
  """
  if origin.has_lost_choice(path, default):
    origin = _in_new_folder(flat)  # The complete run refuses any other rate.
  stored = _stored_rate(flat, origin.stored, path, kind)
  if stored is not None and not origin.is_limit:
    return stored, origin.reason
  rate, reason = _by_rule(flat, origin, kind, default)
  if stored is not None and stored < rate:
    return stored, origin.reason
  return rate, reason


def _unchosen(
  flat: Flat,
  origin: Origin,
  kinds: Mapping[str, Rate],
  defaults: Mapping[str, float],
) -> Fitted:
  """Fits the rates that have `defaults`. The user has chosen the other `kinds`."""
  found = {
    path: _fitted(flat, origin, path, kinds[path], default)
    for path, default in defaults.items()
  }
  reasons = [found[k][1] if k in found else 'chosen' for k in kinds]
  reason = ', and '.join(dict.fromkeys(filter(None, reasons)))
  chosen = tuple(k for k in kinds if k not in found)
  return Fitted({k: x for k, (x, _) in found.items()}, reason, chosen)


def of_method(
  flat: Flat, given: Mapping[str, object], origin: Origin
) -> Fitted:
  """Returns the rates that a method declares and that `given` leaves open."""
  declared = method_lib.declared_rates(flat['method'])
  kinds = {path: kind for path, (kind, _) in declared.items()}
  defaults = {
    path: default
    for path, (_, default) in declared.items()
    if given.get(path.partition('.')[2]) is None and default is not None
  }
  return _unchosen(flat, origin, kinds, defaults)


def of_config(
  flat: Flat, shipped: Mapping[str, bool], origin: Origin
) -> Fitted:
  """Returns the config's rates that the user has not chosen.

  Args:
    flat: Every setting, with None for a rate that has no value.
    shipped: The rates that a shipped config has set for a model that starts at
      random, and whether the model still has that config's width.
    origin: What the run starts from.
  """
  kinds = _of_config(flat)
  has_model = bool(flat['init_from'] or flat['branch_from'])
  defaults = {}
  for path in PATHS:
    is_narrower = shipped.get(path) is False and kinds.get(path) is Rate.ADAMW
    had_other = origin.stored.get(path, flat[path]) != flat[path]
    keeps_other = had_other and not origin.has_lost_choice(path, flat[path])
    if flat[path] is None:
      defaults[path] = cast(float, _DECLARED[path].fallback)
    elif path in shipped and (has_model or is_narrower or keeps_other):
      defaults[path] = flat[path]
  if not kinds:  # The user's optimizer may read either.
    if origin.stored.get('inner.optimizer') != flat['inner.optimizer']:
      return Fitted({}, '')
    values = {
      path: _fitted(flat, origin, path, None, default)[0]
      for path, default in defaults.items()
    }
    return Fitted(values, '')
  defaults = {k: x for k, x in defaults.items() if k in kinds}
  fitted = _unchosen(flat, origin, kinds, defaults)
  if not defaults and shipped.keys() >= kinds.keys():
    return fitted._replace(reason='that of the shipped config')
  return fitted
