"""Makes all runs of a sweep read the same held-out data."""

from collections.abc import Sequence
import copy
import dataclasses
import pathlib

from ml_collections import ConfigDict

from diloco_jax.config.schema import RunConfig
from diloco_jax.host import extensions
from diloco_jax.runs.corpus import held_out
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import reuse
from diloco_jax.telemetry import logs

_CAPS = 'eval_tokens', 'final_eval_tokens'


def _samples_rows(root: pathlib.Path) -> bool:
  stored = earlier_runs.stored(root).values()
  return all(x.migrated.samples_rows for x in stored)


def like_stored(run: RunConfig, root: pathlib.Path) -> RunConfig:
  """Returns a new run that selects its sample as the sweep's other runs do."""
  migrated = dataclasses.replace(run.migrated, samples_rows=_samples_rows(root))
  return dataclasses.replace(run, migrated=migrated)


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
  by_batch = {
    x.config.data.batch: x for x in runs if extensions.is_path(x.config.task)
  }
  if len(by_batch) < 2 or not _samples_rows(root):
    return base
  base = copy.deepcopy(base)
  for run in by_batch.values():
    resolved, made = reuse.prepared(task, run)
    for name in () if Reader(made).pipeline else _CAPS:
      cap = getattr(resolved.metrics, name)
      if base.metrics[name] != 0 and held_out.select(made, cap).capped:
        base.metrics[name] = 0
        text = (
          f'metrics.{name} is set to 0, because the runs have unequal batches'
        )
        logs.tell('sweep', f'{text} and must read the same held-out data')
  return base
