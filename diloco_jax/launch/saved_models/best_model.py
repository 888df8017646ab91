"""Keeps the model with the lowest held-out loss, in case a run diverges."""

import contextlib
import json
import math
import pathlib
import shutil

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.fs import folders
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.storage import parameters
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import summary

_SCORE = 'score.json'


def _score(step: object, loss: object) -> dict[str, str]:
  return {_SCORE: json.dumps({'global_step': step, 'eval_loss': loss})}


def kept_loss(workdir: pathlib.Path) -> float:
  """Returns the held-out loss of the kept model, or infinity without one."""
  folder = folders.locate(RunDir(workdir).best)
  with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
    if folder is not None:
      return float(json.loads((folder / _SCORE).read_bytes())['eval_loss'])
  return math.inf


def offer(
  workdir: pathlib.Path, params: PyTree, step: int, loss: float
) -> None:
  """Keeps evaluated parameters if they are the best so far."""
  if loss < kept_loss(workdir):
    try:
      parameters.save(RunDir(workdir).best, params, _score(step, loss))
    except (OSError, ValueError) as error:
      logs.tell(logs.WARNING, f'the best model could not be saved: {error}')


def adopt_final(workdir: pathlib.Path) -> None:
  """Keeps the final model of a resumed run that has no best one yet."""
  run_dir = RunDir(workdir)
  loss, step, reached = (
    summary.stored_value(workdir, x)
    for x in ('eval_loss', 'evaluated_step', 'global_step')
  )
  if loss is None or step != reached or kept_loss(workdir) < math.inf:
    return
  partial = run_dir.best.with_suffix('.partial')
  with contextlib.suppress(OSError):  # The run goes on without it.
    shutil.copytree(run_dir.model, partial, dirs_exist_ok=True)
    (partial / _SCORE).write_text(_score(step, loss)[_SCORE], encoding='utf-8')
    folders.replace(partial, run_dir.best)


def read(workdir: pathlib.Path, shapes: PyTree) -> PyTree:
  """Returns the best parameters. Raises UserError if none were kept."""
  if folders.locate(RunDir(workdir).best) is None:
    fix = 'a run keeps it when it evaluates, unless checkpoint.every_s=0'
    raise UserError([Problem(str(workdir), 'no best model', '', fix)])
  return parameters.load(RunDir(workdir).best, shapes)
