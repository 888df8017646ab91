"""Keeps the model with the lowest held-out loss, in case a run diverges."""

from collections.abc import Mapping
import contextlib
import json
import math
import pathlib
import shutil
import statistics

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import folders
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.storage import parameters
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.analysis.sites import Sites

_SCORE = 'score.json'


def _score(
  step: object, loss: object, sites: Mapping[str, float]
) -> dict[str, str]:
  score = {'global_step': step, 'eval_loss': loss}
  return {_SCORE: json.dumps(score | ({'sites': sites} if sites else {}))}


def _kept(workdir: pathlib.Path) -> tuple[float, dict[str, float]]:
  """Returns the held-out loss of the kept model, and that of each site."""
  folder = folders.locate(RunDir(workdir).best)
  with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
    if folder is not None:
      score = json.loads((folder / _SCORE).read_bytes())
      return float(score['eval_loss']), dict(score.get('sites', {}))
  return math.inf, {}


def kept_loss(workdir: pathlib.Path) -> float:
  """Returns the held-out loss of the kept model, or infinity without one."""
  return _kept(workdir)[0]


def suits_sites(
  workdir: pathlib.Path, losses: Mapping[str, float], sites: Sites
) -> bool:
  """Returns whether these sites have gained in total since the kept model.

  A site that has not evaluated that model is compared with its own first loss.
  """
  _, kept = _kept(workdir)
  change = sum(x - kept.get(k, sites.first_loss(k)) for k, x in losses.items())
  return change < (0 if kept else math.inf)


def keep(
  workdir: pathlib.Path, params: PyTree, step: int, losses: Mapping[str, float]
) -> None:
  """Replaces the best model, given its loss by site, or under the key ''.

  Without `params`, it is the model that the run has exported.
  """
  sites = {k: x for k, x in losses.items() if k}
  score = _score(step, statistics.fmean(losses.values()), sites)
  if params is None:
    _copy_final(workdir, score)
    return
  try:
    parameters.save(RunDir(workdir).best, params, score)
  except (OSError, ValueError) as error:
    logs.tell(logs.WARNING, f'the best model could not be saved: {error}')


def offer(
  workdir: pathlib.Path, params: PyTree, step: int, loss: float
) -> None:
  """Keeps evaluated parameters if they are the best so far."""
  if loss < kept_loss(workdir):
    keep(workdir, params, step, {'': loss})


def set_aside(workdir: pathlib.Path) -> None:
  """Moves the kept model away, because its loss is that of other held-out data."""
  run_dir = RunDir(workdir)
  if (folder := folders.locate(run_dir.best)) is not None:
    deferred.require(folder)
    folders.replace(folder, run_dir.earlier_best)


def adopt_final(workdir: pathlib.Path) -> None:
  """Keeps the final model of a resumed run that has no best one yet."""
  keys = 'eval_loss', 'evaluated_step', 'global_step'
  loss, step, reached = map(summary.stored(workdir).get, keys)
  if loss is None or step != reached or kept_loss(workdir) < math.inf:
    return
  _copy_final(workdir, _score(step, loss, {}))


def _copy_final(workdir: pathlib.Path, score: Mapping[str, str]) -> None:
  run_dir = RunDir(workdir)
  partial = run_dir.best.with_suffix('.partial')
  with contextlib.suppress(OSError):  # The run goes on without it.
    shutil.copytree(run_dir.model, partial, dirs_exist_ok=True)
    (partial / _SCORE).write_text(score[_SCORE], encoding='utf-8')
    folders.replace(partial, run_dir.best)


def read(workdir: pathlib.Path, shapes: PyTree) -> PyTree:
  """Returns the best parameters. Raises UserError if none were kept."""
  if folders.locate(RunDir(workdir).best) is None:
    fix = 'a run keeps it when it evaluates, unless checkpoint.every_s=0'
    raise UserError([Problem(str(workdir), 'no best model', '', fix)])
  return parameters.load(RunDir(workdir).best, shapes)
