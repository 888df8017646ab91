"""Makes all runs of a sweep read the same held-out data."""

from collections.abc import Sequence
import contextlib
import copy
import dataclasses
import pathlib

from ml_collections import ConfigDict

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.runs.corpus import held_out
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import reuse
from diloco_jax.telemetry import logs

# The values with which an evaluation reads everything.
UNCAPPED = {'eval_tokens': 10**15, 'final_eval_tokens': 0}


def _samples_rows(root: pathlib.Path) -> bool:
  stored = earlier_runs.stored(root).values()
  return all(x.migrated.samples_rows for x in stored)


def like_stored(run: RunConfig, root: pathlib.Path) -> RunConfig:
  """Returns a new run that selects its sample as the sweep's other runs do."""
  migrated = dataclasses.replace(run.migrated, samples_rows=_samples_rows(root))
  return dataclasses.replace(run, migrated=migrated)


def _caps_in_effect(run: design.Run, task: reuse.AnyTask) -> list[str]:
  with contextlib.suppress(Exception):  # The run reports the cause.
    resolved, made = reuse.prepared(task, run)
    caps = {x: getattr(resolved.metrics, x) for x in UNCAPPED}
    if not Reader(made).pipeline:
      return [k for k, x in caps.items() if held_out.select(made, x).capped]
  return []


def without_caps(
  base: ConfigDict,
  runs: Sequence[design.Run],
  task: reuse.AnyTask,
  root: pathlib.Path,
) -> ConfigDict:
  """Returns `base` without the caps that would select other batches in each run.

  The rows of a user's batch may be coupled, so only whole batches can be sampled, and
  a factory's follow `data.batch`.
  """
  own = [x for x in runs if extensions.is_path(x.config.task)]
  if len({x.config.data.batch for x in own}) < 2 or not _samples_rows(root):
    return base
  base = copy.deepcopy(base)
  reason = 'the runs have unequal batches and must read the same held-out data'
  kinds = {
    (x.config.data.batch, *(x.config.metrics[k] for k in UNCAPPED)): x
    for x in own
  }
  for run in kinds.values():
    for name in _caps_in_effect(run, task):
      if (path := f'metrics.{name}') in run.settings:
        got = f'a limit in the arm {run.arm}, although {reason}'
        raise UserError([Problem(path, got, '', 'remove it')])
      if base.metrics[name] != UNCAPPED[name]:
        base.metrics[name] = UNCAPPED[name]
        logs.tell('sweep', f'the limit of {path} is lifted, because {reason}')
  return base
