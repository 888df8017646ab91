"""The family of algorithms as settings of one code.

A preset fills in what a configuration leaves open, and nothing else: any of
its settings can be given by file or flag.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from diloco_jax.errors import Problem

DATA_PARALLEL = 'data_parallel'
DILOCO = 'diloco'
STREAMING_DILOCO = 'streaming_diloco'
ASYNC_DILOCO = 'async_diloco'
DECOUPLED_DILOCO = 'decoupled_diloco'

# A run below this many global steps is short: diloco then syncs more often.
SHORT_RUN_STEPS = 10_000
# Inner steps between two publications of Θ in a short or simulated run of
# data_parallel, at most.
PUBLISH_EVERY_MAX = 50
# A real island waits for each publication, which on a GPU takes as long as a dozen
# steps or more. A long run therefore has this many, within the longest period.
REAL_PUBLICATIONS = 20
REAL_PUBLISH_EVERY_MAX = 1000


class Preset(NamedTuple):
  """Settings of `sync` and `outer`, in the units of `config.default_config`.

  None: depends on other settings, see `settings_of`.
  """

  fragments: int
  period: int | None
  overlap: int
  quorum: int
  grace_gamma: float
  grace_steps_min: float
  grace_steps_max: float
  block: bool
  round_members: str
  adopt: str
  alpha: float
  merge: str
  rule: str
  lr: float
  momentum: float
  staleness_power: float = 0.0
  dylu_min: int = 0


_DILOCO = Preset(
  fragments=1,
  period=None,
  overlap=0,
  quorum=0,
  grace_gamma=0.0,
  grace_steps_min=0.0,
  grace_steps_max=0.0,
  block=True,
  round_members='all',
  adopt='overwrite',
  alpha=0.0,
  merge='mean',
  rule='nesterov',
  lr=0.7,
  momentum=0.9,
)

PRESETS = {
  # Gradients averaged at every step: one island with the whole batch. With
  # one island, lr 1 and no momentum a merge makes Θ that island's parameters,
  # so H is only how often they are published; see PUBLISH_EVERY_MAX.
  DATA_PARALLEL: _DILOCO._replace(rule='sgd', lr=1.0, momentum=0.0),
  # arXiv 2311.08105: everyone waits, everything is merged at once.
  DILOCO: _DILOCO,
  # arXiv 2501.18512: one fragment at a time, overlapped with inner steps.
  STREAMING_DILOCO: _DILOCO._replace(
    fragments=8, period=24, overlap=2, adopt='blend', alpha=0.5, lr=0.4
  ),
  # arXiv 2401.09135: every island syncs alone, as often as its speed allows.
  ASYNC_DILOCO: _DILOCO._replace(
    period=50,
    quorum=1,
    block=False,
    round_members='each',
    rule='delayed_nesterov',
    staleness_power=0.5,
    dylu_min=5,
  ),
  # arXiv 2604.21428: nobody waits; a quorum and a grace window close a round.
  DECOUPLED_DILOCO: Preset(
    fragments=24,
    period=24,
    overlap=2,
    quorum=1,
    grace_gamma=0.8,
    # Islands answer at their boundaries, the last up to a step after the first;
    # the rest is for encoding and sending.
    grace_steps_min=1.25,
    grace_steps_max=1.25,
    block=False,
    round_members='all',
    adopt='rebase',
    alpha=0.0,
    merge='rda',
    rule='nesterov',
    # With RDA, momentum hurts runs of up to 100 merges of a fragment, see
    # experiments/studies/ablation; long runs of large models have used 0.7 / 0.9.
    lr=1.0,
    momentum=0.0,
  ),
}

SYNCHRONOUS = (DILOCO, STREAMING_DILOCO)

OUTER_SETTINGS = ('rule', 'lr', 'momentum')
SYNC_SETTINGS = tuple(n for n in Preset._fields if n not in OUTER_SETTINGS)
Flat = dict[str, Any]  # setting by dotted path
# Dotted paths of everything that a preset fills in.
PRESET_PATHS = tuple(f'sync.{name}' for name in SYNC_SETTINGS) + tuple(
  f'outer.{name}' for name in OUTER_SETTINGS
)


def settings_of(name: str, steps: int, period: int | None) -> dict[str, object]:
  """The preset's value of every path in PRESET_PATHS.

  Args:
    name: of a preset.
    steps: global steps of the run.
    period: H where the configuration sets it.
  """
  preset = PRESETS[name]
  if period is None:
    period = preset.period
  if period is None and name == DATA_PARALLEL:
    period = min(steps, PUBLISH_EVERY_MAX)
  if period is None:
    period = 30 if steps < SHORT_RUN_STEPS else 500
  full = preset._replace(period=period)._asdict()
  return {path: full[path.split('.')[1]] for path in PRESET_PATHS}


def choose_mode(
  flat: Flat, flags: frozenset[str], async_mode: bool | None
) -> list[Problem]:
  """Carries out --async_mode, in place."""
  if async_mode and flat['preset'] in (*SYNCHRONOUS, DATA_PARALLEL):
    return [
      Problem(
        '--async_mode=true',
        f'config.preset={flat["preset"]}',
        f'config.preset={DECOUPLED_DILOCO}',
        'drop the flag or choose that preset',
      )
    ]
  if async_mode is not False or flat['preset'] in SYNCHRONOUS:
    return []
  if 'preset' in flags:
    return [
      Problem(
        '--async_mode=false',
        f'--config.preset={flat["preset"]}',
        f'one of {", ".join(SYNCHRONOUS)}',
        'drop one of the two flags',
      )
    ]
  flat['preset'] = DILOCO
  _forget_file_settings(flat, flags)
  return []


def _forget_file_settings(flat: Flat, flags: frozenset[str]) -> None:
  """Leaves to the preset what a file, not a flag, set for another preset."""
  for path in PRESET_PATHS:
    if path not in flags:
      flat[path] = None


def warn_of_mixture(
  name: str, flags: Iterable[str], given: Iterable[str]
) -> str:
  """What to say where a flag chose the preset and its file chose otherwise.

  Args:
    name: of the preset.
    flags: dotted paths that were set on the command line.
    given: paths of preset settings that the user made, by file or flag.

  Returns:
    A line; '' where nothing of the file stays.
  """
  flags = frozenset(flags)
  kept = [x for x in given if x in PRESET_PATHS and x not in flags]
  if 'preset' not in flags or not kept:
    return ''
  return (
    f'preset {name}, with settings that the file makes for itself: '
    f'{", ".join(kept)}; each method has a built-in config, such as'
    ' --config=diloco'
  )


def _publication_period(flat: Flat) -> int:
  """Returns the most steps between two publications of data parallelism."""
  least: int = flat['sync.period']
  if flat['launch.runtime'] in ('virtual', 'one_program'):
    return least
  evaluated = flat['metrics.eval_every_steps'] or REAL_PUBLISH_EVERY_MAX
  wanted: int = flat['steps'] // REAL_PUBLICATIONS
  longest = min(wanted, evaluated, REAL_PUBLISH_EVERY_MAX)
  return max(least, longest - longest % PUBLISH_EVERY_MAX)


def fill_in(flat: Flat) -> Flat:
  """Puts the preset's settings in place; returns those the user had set."""
  given = {path: flat[path] for path in PRESET_PATHS if flat[path] is not None}
  flat.update(
    settings_of(flat['preset'], flat['steps'], given.get('sync.period'))
  )
  if flat['preset'] == DATA_PARALLEL:
    flat['sync.period'] = _publication_period(flat)
  if flat['preset'] == DATA_PARALLEL and flat['checkpoint.keep_every']:
    every, most = flat['checkpoint.keep_every'], flat['sync.period']
    flat['sync.period'] = max(x for x in range(1, most + 1) if not every % x)
  flat.update(given)
  return given


def settle_data_parallel(flat: Flat, flags: frozenset[str]) -> list[Problem]:
  """Nothing is synced: a file's settings are moot, flags are mistakes."""
  problems = [
    Problem(
      f'--config.{path}',
      str(flat[path]),
      f'no such flag with preset {DATA_PARALLEL}',
      'one island averages the gradients; nothing is synced',
    )
    for path in PRESET_PATHS
    if path in flags and flat[path] is not None
  ]
  _forget_file_settings(flat, frozenset())
  return problems
