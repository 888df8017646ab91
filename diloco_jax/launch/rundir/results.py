"""What a run in this process leaves behind."""

from collections.abc import Iterable, Sequence
import pathlib
from typing import Any, NamedTuple

import jax
import numpy as np

from diloco_jax.launch.rundir import prepare
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import summary as summary_lib
from diloco_jax.telemetry.run_dir import RunDir
from diloco_jax.telemetry.tape import read_tape

make_folder = prepare.make_folder  # Version 0.1.0 offered it here.


class RunResult(NamedTuple):
  """What a run in this process leaves behind."""

  summary: dict[str, Any]  # as in summary.json
  params: Any  # final Θ, NumPy f32
  islands_mean: Any  # of the islands' own parameters at their end; None: none
  history: dict[str, list[dict[str, Any]]]  # metrics rows by participant
  tape: list[dict[str, Any]]  # the syncer's decisions


def collect(
  folder: pathlib.Path, params: Any, islands: Iterable[Any]
) -> RunResult:
  """The result of a finished run, its summary.json among it.

  Args:
    folder: of the run.
    params: Θ.
    islands: parameters of each island at its end.
  """
  own = [jax.device_get(x) for x in islands if x is not None]
  summary = summary_lib.summarize(folder, 'ok')
  summary_lib.write_summary(folder, summary)
  return RunResult(
    summary=summary,
    params=params,
    islands_mean=_mean(own) if own else None,
    history=_history(folder),
    tape=read_tape(RunDir(folder).syncer_tape, events=False),
  )


def _mean(trees: Sequence[Any]) -> Any:
  return jax.tree.map(lambda *x: np.mean(np.stack(x), 0), *trees)


def _history(folder: pathlib.Path) -> dict[str, list[dict[str, Any]]]:
  files = RunDir(folder).metrics_files()
  return {who: reader.read_rows(path) for who, path in files.items()}
