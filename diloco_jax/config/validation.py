"""Mistakes in a configuration, found without importing jax, all at once."""

from collections.abc import Iterable, Mapping
import difflib
import math
from typing import Any, NamedTuple

from diloco_jax.config import presets
from diloco_jax.config import tasks
from diloco_jax.errors import Problem
from diloco_jax.island import topologies
from diloco_jax.protocol import settings

Flat = dict[str, Any]  # setting by dotted path

HOME = 'diloco_jax/config/builder.py'
CODECS = ('f32', 'bf16', 'int8', 'int4', 'fp4_e3m0', 'int2')

# Tests hold these against the code that implements each choice.
CHOICES: dict[str, tuple[str, ...]] = {
  'preset': tuple(sorted(presets.PRESETS)),
  'task': tuple(tasks.SECTIONS),
  'inner.optimizer': ('adamw',),
  'outer.rule': ('nesterov', 'sgd', 'delayed_nesterov', 'heloco', 'adam'),
  'sync.strategy': ('balanced', 'sequential', 'strided'),
  'sync.round_members': ('all', 'each'),
  'sync.stop': ('steps', 'rounds'),
  'sync.adopt': settings.ADOPTIONS,
  'sync.merge': ('mean', 'rda', 'rda_whole'),
  'sync.upload': CODECS,
  'sync.download': CODECS,
  'launch.runtime': ('processes', 'threads', 'ray'),
  'mesh.topology': ('', *topologies.NAMES),
}


class Range(NamedTuple):
  """What a number may be."""

  low: float = 0
  high: float = math.inf
  above_low: bool = False
  below_high: bool = False

  def holds(self, value: float) -> bool:
    """Whether the value is finite and inside."""
    return (
      math.isfinite(value)
      and (value > self.low if self.above_low else value >= self.low)
      and (value < self.high if self.below_high else value <= self.high)
    )

  def __str__(self) -> str:
    low = f'{">" if self.above_low else ">="} {self.low:g}'
    if self.high == math.inf:
      return f'a number {low}'
    return (
      f'a number {low} and {"<" if self.below_high else "<="} {self.high:g}'
    )


POSITIVE = Range(0, above_low=True)
COUNT = Range(1)
FRACTION = Range(0, 1, below_high=True)
OFF_OR_COUNT = Range(-1)  # -1: off

# Every other number must be >= 0.
RANGES: dict[str, Range] = {
  'seed': Range(0, 2**32 - 1),
  'islands': COUNT,
  'steps': COUNT,
  'model.vocab': Range(256),  # a token is a byte
  'model.width': COUNT,
  'model.depth': COUNT,
  'model.heads': COUNT,
  'model.mlp_ratio': POSITIVE,
  'model.rope_theta': POSITIVE,
  'model.capacity': POSITIVE,
  'model.experts_used': COUNT,
  'model.classes': Range(2),
  'data.sequence': COUNT,
  'data.chosen': Range(0, 1, above_low=True),
  'data.size': COUNT,
  'data.fold': Range(0, 4),
  'data.batch': COUNT,
  'data.stall_s': POSITIVE,
  'inner.lr': POSITIVE,
  'inner.total_steps': COUNT,
  'inner.min_lr_ratio': Range(0, 1),
  'inner.beta1': FRACTION,
  'inner.beta2': FRACTION,
  'inner.accumulate': COUNT,
  'outer.lr': POSITIVE,
  'outer.momentum': FRACTION,
  'sync.fragments': COUNT,
  'sync.period': COUNT,
  'sync.shards': COUNT,
  'sync.alpha': Range(0, 1),
  'sync.staleness_max': OFF_OR_COUNT,
  'sync.token_budget': OFF_OR_COUNT,
  'mesh.data': OFF_OR_COUNT,
  'mesh.fsdp': OFF_OR_COUNT,
  'mesh.tensor': OFF_OR_COUNT,
  'mesh.expert': OFF_OR_COUNT,
  'mesh.processes': COUNT,
  'checkpoint.keep': COUNT,
  'checkpoint.time_share': Range(0, 1),
  'metrics.eval_time_share': Range(0, 1),
  'metrics.eval_tokens': COUNT,
  'metrics.reference': Range(-math.inf),
  'metrics.status_port': Range(-1, 65535),
  'launch.port': Range(0, 65535),
  'launch.ray_cpus': POSITIVE,
  'launch.ray_gpus': OFF_OR_COUNT,
  'launch.speed': Range(0, 1, above_low=True),
  'sync.limits.lease_s': POSITIVE,
  'sync.limits.report_every_s': POSITIVE,
  'sync.limits.tick_s': POSITIVE,
  'sync.limits.alone_s': POSITIVE,
  'sync.limits.hello_retry_s': POSITIVE,
  'sync.limits.estimate_decay': Range(0, 1, above_low=True),
  'sync.limits.winsor_factor': COUNT,
  'sync.limits.norm_factor_max': Range(1, above_low=True),
  'sync.limits.norm_window': COUNT,
  'sync.limits.norm_window_min': COUNT,
  'sync.limits.offences_max': COUNT,
  'sync.limits.islands_max': COUNT,
}

# (path, its only value, the setting that it follows)
FOLLOW = (
  ('sync.limits.snapshot_every_s', 0.0, 'checkpoint.every_s'),
  ('sync.limits.checkpoint_every_s', 0.0, 'checkpoint.every_s'),
)


def nearest(path: str, known: Iterable[str]) -> str:
  """The known path that was probably meant; '' for none."""
  known = sorted(known)
  tail = path.rsplit('.', 1)[-1]
  for other in known:
    if other.rsplit('.', 1)[-1] == tail:
      return other
  close = difflib.get_close_matches(path, known, n=1, cutoff=0.6)
  if close:
    return close[0]
  tails = {other.rsplit('.', 1)[-1]: other for other in known}
  close = difflib.get_close_matches(tail, list(tails), n=1, cutoff=0.6)
  return tails[close[0]] if close else ''


def unknown_key(
  where: str, path: str, known: Iterable[str], home: str = HOME
) -> Problem:
  """The problem of a key that no configuration has. `home` declares them."""
  guess = nearest(path, known)
  return Problem(
    where,
    'an unknown key',
    f'one of those in default_config() of {home}',
    f'did you mean {guess}?' if guess else f'see {home}',
  )


def divisors(number: int, most: int) -> tuple[int, ...]:
  """All whole divisors of a number, up to `most`, ascending."""
  small = [d for d in range(1, math.isqrt(number) + 1) if number % d == 0]
  every = {*small, *(number // d for d in small)}
  return tuple(sorted(d for d in every if d <= most))


def fit_structure(
  values: Flat, template: Mapping[str, tuple[type, Any]]
) -> tuple[Flat, list[Problem]]:
  """The settings with a fitting type; defaults stand in for the others.

  Args:
    values: as the user has them.
    template: (type, default) of every setting.
  """
  problems = [
    unknown_key(path, path, template)
    for path in sorted(values.keys() - template.keys())
  ]
  fitting: Flat = {}
  missing = []
  for path, (kind, default) in template.items():
    fitting[path] = default
    if path not in values:
      missing.append(path)
      continue
    value = values[path]
    if kind is float and type(value) is int:
      value = float(value)
    if type(value) is kind or (value is None and default is None):
      fitting[path] = value
    else:
      problems.append(Problem(path, repr(value), kind.__name__, ''))
  if missing:
    more = f' and {len(missing) - 3} more' if len(missing) > 3 else ''
    problems.append(
      Problem(
        f'{", ".join(missing[:3])}{more}',
        'nothing',
        'a value for every key',
        'start from default_config()',
      )
    )
  return fitting, problems


def check_values(flat: Flat) -> list[Problem]:
  """Choices and ranges, each setting for itself. None passes: not set."""
  problems = []
  for path, value in sorted(flat.items()):
    if value is None:
      continue
    if path in CHOICES and value not in CHOICES[path]:
      guess = difflib.get_close_matches(value, CHOICES[path], n=1)
      fix = f'did you mean {guess[0]}?' if guess else ''
      problems.append(Problem(path, value or "''", _listed(CHOICES[path]), fix))
    elif type(value) in (int, float):
      allowed = RANGES.get(path, Range())
      if not allowed.holds(value):
        problems.append(Problem(path, str(value), str(allowed), ''))
  for path, only, leader in FOLLOW:
    if flat.get(path) != only:
      problems.append(
        Problem(path, str(flat.get(path)), repr(only), f'set {leader} instead')
      )
  return problems


def _listed(names: Iterable[str]) -> str:
  return f'one of {", ".join(filter(None, names))}'


def check_sync(flat: Flat, given: Mapping[str, Any]) -> list[Problem]:
  """Settings of `sync` against each other. `given`: set by the user."""
  problems = []
  islands, quorum = flat['islands'], flat['sync.quorum']
  fragments, period = flat['sync.fragments'], flat['sync.period']
  each = flat['sync.round_members'] == 'each'
  if quorum > islands:
    problems.append(
      Problem(
        'sync.quorum',
        str(quorum),
        f'0 (all live islands) to islands = {islands}',
        'lower sync.quorum or raise islands',
      )
    )
  if each and quorum > 1:
    problems.append(
      Problem(
        'sync.quorum',
        str(quorum),
        '0 or 1 with sync.round_members=each',
        "every round is one island's own",
      )
    )
  # A number of fragments from the preset is lowered, see `resolve_layout`.
  if 'sync.fragments' in given and period % fragments:
    possible = ', '.join(map(str, divisors(period, period)))
    problems.append(
      Problem(
        'sync.fragments',
        str(fragments),
        f'a divisor of sync.period = {period}: {possible}',
        'H/P inner steps pass between rounds, and must be whole',
      )
    )
  if (flat['sync.block'] or each) and flat['sync.overlap'] >= period:
    problems.append(
      Problem(
        'sync.overlap',
        str(flat['sync.overlap']),
        f'fewer steps than sync.period = {period}',
        'an island waits for the merge of a capture before the next is due',
      )
    )
  if 'sync.alpha' in given and flat['sync.adopt'] != settings.BLEND:
    problems.append(
      Problem(
        'sync.alpha',
        str(flat['sync.alpha']),
        f'sync.adopt=blend; {flat["sync.adopt"]} does not use it',
        'drop sync.alpha or set sync.adopt=blend',
      )
    )
  return problems


def check_options(flat: Flat, given: Mapping[str, Any]) -> list[Problem]:
  """Settings that only mean something beside others."""
  problems = []
  each = flat['sync.round_members'] == 'each'
  if 'sync.dylu_min' in given and given['sync.dylu_min'] and not each:
    problems.append(
      Problem(
        'sync.dylu_min',
        str(given['sync.dylu_min']),
        '0 unless sync.round_members=each',
        'with common rounds every island syncs at the same steps',
      )
    )
  runtime = flat['launch.runtime']
  if flat['chaos'] and runtime != 'processes':
    expected = f'none with launch.runtime={runtime}'
    fix = 'faults strike the processes of one machine: launch.runtime=processes'
    problems.append(Problem('chaos', flat['chaos'], expected, fix))
  buffer = flat['outer.buffer'] or flat['islands']
  if buffer * flat['outer.share'] > 1:
    problems.append(
      Problem(
        'outer.share',
        str(flat['outer.share']),
        f'at most 1 / (outer.buffer, or islands) = {1 / buffer:g}',
        '',
      )
    )
  if flat['sync.error_feedback'] and flat['sync.adopt'] != settings.OVERWRITE:
    problems.append(
      Problem(
        'sync.error_feedback',
        'true',
        f'sync.adopt=overwrite; with {flat["sync.adopt"]} the island keeps '
        'what the codec has lost',
        'drop sync.error_feedback',
      )
    )
  return problems


def check_limits(flat: Flat) -> list[Problem]:
  """Limits of the protocol against each other."""
  problems = []
  islands, most = flat['islands'], flat['sync.limits.islands_max']
  places = 'islands' if islands > most else 'sync.islands_max'
  if flat[places] > most:
    problems.append(
      Problem(
        places,
        str(flat[places]),
        f'at most sync.limits.islands_max = {most}',
        '',
      )
    )
  room = flat['sync.islands_max']
  if room and room < islands:
    problems.append(
      Problem(
        'sync.islands_max', str(room), f'at least islands = {islands}, or 0', ''
      )
    )
  for section, small, large in (
    ('sync.limits', 'report_every_s', 'lease_s'),
    ('sync.limits', 'tick_s', 'lease_s'),
    ('sync.limits', 'norm_window_min', 'norm_window'),
    ('launch.restart', 'backoff_first_s', 'backoff_max_s'),
  ):
    low, high = flat[f'{section}.{small}'], flat[f'{section}.{large}']
    if low > high:
      problems.append(
        Problem(
          f'{section}.{small}',
          str(low),
          f'at most {section}.{large} = {high}',
          '',
        )
      )
  return problems
