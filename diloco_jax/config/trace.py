"""Fills in the settings that follow from a trace of machines in `chaos`."""

from collections.abc import Callable

from diloco_jax.chaos import trace
from diloco_jax.chaos import trace_file
from diloco_jax.config import presets
from diloco_jax.config import unused
from diloco_jax.config.schema import Flat
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import settings

ELASTIC = 'use method=parallel_elastic, which is data parallelism on any pool'
_START_TIMEOUT_S = 0.001  # The first machine waits for no other.


def apply(flat: Flat, warn: Callable[[str], None]) -> list[Problem]:
  """Changes `flat` in place. Afterwards, only a trace has a `chaos_speedup`."""
  path = flat['chaos']
  if not path or not trace_file.is_trace(path):
    if flat['chaos_speedup']:
      warn(*unused.warning(['chaos_speedup'], 'without a trace in chaos'))
    flat['chaos_speedup'] = 0.0
    return []
  try:
    peak, wanted = (
      1 + max(x.island for x in trace.load(path, keeps_indices=keeps))
      for keeps in (False, True)
    )
  except UserError as e:
    return list(e.problems)
  if not flat['sync.islands_max']:
    if peak > (most := flat['sync.limits.islands_max']):
      got = f'{path}: {peak:,} machines at once'
      fix = 'use a part of them with sync.islands_max'
      return [Problem('chaos', got, f'at most {most:,}', fix)]
    flat['sync.islands_max'] = max(min(wanted, most), flat['islands'])
  limit = max(flat['sync.islands_max'], flat['islands'])
  if limit < wanted and trace.reassigned(path, limit):
    fix = 'sync.islands_max'
    if wanted > flat['sync.limits.islands_max']:
      fix += ' and sync.limits.islands_max'
    warn(
      'some machines of the trace return with another island index, and so with'
      f' other data, speed and link; to avoid that, set {fix} to {wanted}'
    )
  flat['chaos_speedup'] = flat['chaos_speedup'] or 1.0
  limits = {'start_timeout_s': _START_TIMEOUT_S}
  if flat.get('data.epochs'):
    # The run cannot end without a lost machine's rows.
    limits['abandon_s'] = flat['sync.limits.lease_s']
  for name, value in limits.items():
    if flat[f'sync.limits.{name}'] == getattr(settings.Limits(), name):
      flat[f'sync.limits.{name}'] = value
  return []


def check(flat: Flat) -> list[Problem]:
  """Refuses a job that needs a fixed number of workers."""
  if flat['chaos_speedup'] and flat['preset'] == presets.DATA_PARALLEL:
    got = f'a trace with preset={presets.DATA_PARALLEL}'
    return [Problem('chaos', got, 'a method whose islands may change', ELASTIC)]
  return []
