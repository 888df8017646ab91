"""Fits the learning rates that the user has not chosen to the model and its start.

The first of these that applies decides:

1. A resumed run keeps its rates, and a run that starts from another takes that one's.
2. A published model gets the rates for fine-tuning.
3. AdamW's rate for the built-in transformer falls with its width.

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
from diloco_jax.errors import UserError
from diloco_jax.scaling_rules import Rate

REASON = 'inner.lr_reason'
PATHS = 'inner.lr', 'inner.muon_lr'
_TRANSFORMERS = tasks.LANGUAGE_MODEL, tasks.MASKED_LANGUAGE_MODEL
# A task object replaces the task that the config names.
has_own_task = contextvars.ContextVar('has_own_task', default=False)
_DECLARED = schema.declarations(tasks.LANGUAGE_MODEL)


class Fitted(NamedTuple):
  """Learning rates by their dotted paths, their reason, and the paths of the others."""

  values: dict[str, float]
  reason: str
  chosen: tuple[str, ...] = ()


class Origin(NamedTuple):
  """What a run starts from.

  Attributes:
    stored: The settings of the run that it resumes or continues, if any.
    source: The `init_from` of that run, or else its own.
    reason: Why a rate of `stored` is used.
  """

  stored: Flat
  source: str = ''
  reason: str = ''

  @classmethod
  def of(cls, flat: Flat, workdir: pathlib.Path | None) -> 'Origin':
    if workdir is not None and pretrained.is_run(workdir):
      stored = pretrained.stored_settings(workdir)
      return cls(stored, str(stored['init_from']), str(stored[REASON]))
    if flat['branch_from']:
      folder = parent.Parent.of(flat['branch_from']).folder()
    elif run := pretrained.source_run(flat['init_from'], with_model=False):
      folder = run[0]
    else:
      return cls({}, flat['init_from'])
    stored = pretrained.stored_settings(folder)
    reason = 'that of the run from which it starts'
    return cls(stored, str(stored['init_from']), reason)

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


def _stored_rate(origin: Origin, kind: Rate) -> float | None:
  stored = origin.stored
  if not stored:
    return None
  kinds = _of_config(stored) or method_lib.gallery_rates(stored['method'])
  return next((stored[path] for path, x in kinds.items() if x is kind), None)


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


def _fitted(
  flat: Flat, origin: Origin, kind: Rate, default: float
) -> tuple[float, str]:
  """Returns a rate and its reason, given the one for a small model."""
  if (stored := _stored_rate(origin, kind)) is not None:
    return stored, origin.reason
  if origin.is_pretrained and 'model.width' in flat:
    what = 'adapters' if flat['lora.rank'] else 'a pretrained model'
    rate = min(default, _for_fine_tuning(flat, kind))
    return rate, f'the default for fine-tuning {what}'
  is_transformer = flat['task'] in _TRANSFORMERS and not has_own_task.get()
  if kind is not Rate.ADAMW or not is_transformer:
    return default, 'the default'
  width = flat['model.width']
  tokens = flat['data.batch'] * flat['data.sequence']
  return (
    min(default, scaling_rules.adamw_limit(width, tokens)),
    f'the default for a width of {width:,} and {tokens:,} tokens in a step',
  )


def _unchosen(
  flat: Flat,
  origin: Origin,
  kinds: Mapping[str, Rate],
  defaults: Mapping[str, float],
) -> Fitted:
  """Fits the rates that have `defaults`. The user has chosen the other `kinds`."""
  found = {k: _fitted(flat, origin, kinds[k], x) for k, x in defaults.items()}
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
  fitted = _unchosen(flat, origin, kinds, defaults)
  if origin.stored.get('method') != flat['method']:
    return fitted
  kept = {k: origin.stored[k] for k in defaults if k in origin.stored}
  reason = origin.reason if kept else fitted.reason
  return fitted._replace(values=fitted.values | kept, reason=reason)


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
    if flat[path] is None:
      defaults[path] = cast(float, _DECLARED[path].fallback)
    elif path in shipped and (has_model or is_narrower or had_other):
      defaults[path] = flat[path]
  if not kinds:  # The user's optimizer may read either.
    if origin.stored.get('inner.optimizer') != flat['inner.optimizer']:
      return Fitted({}, '')
    return Fitted({k: origin.stored[k] for k in defaults}, '')
  defaults = {k: x for k, x in defaults.items() if k in kinds}
  fitted = _unchosen(flat, origin, kinds, defaults)
  if not defaults and shipped.keys() >= kinds.keys():
    return fitted._replace(reason='that of the shipped config')
  return fitted
