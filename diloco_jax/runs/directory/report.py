"""The end of a run: its summary, its report and its exit code."""

from collections.abc import Callable
import json
import pathlib
from typing import Any, Literal

from diloco_jax.chaos import criteria
from diloco_jax.chaos import real
from diloco_jax.config import schema
from diloco_jax.config.schema import RunConfig
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import folders
from diloco_jax.host.fs import mirrors
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.assembly import departures
from diloco_jax.runs.saved_models import newest
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis import summary as summary_lib
from diloco_jax.telemetry.display import report
from diloco_jax.telemetry.jsonl import Row

OK = 'ok'
INTERRUPTED = 'interrupted'
FAILED = 'failed'
EXIT_CODES = {
  OK: 0,
  FAILED: 1,
  summary_lib.INCOMPLETE: 1,
  summary_lib.UNFINISHED: 1,
  INTERRUPTED: 130,
}


def is_done(run: RunConfig, workdir: pathlib.Path) -> str:
  """What to say of a run that has nothing left to do; '' if it has."""
  try:
    summary = json.loads(RunDir(workdir).summary.read_text('utf-8'))
  except (OSError, ValueError):
    return ''
  if summary.get('status') != OK or not folders.locate(RunDir(workdir).model):
    return ''
  last = newest.last_decisions(workdir)
  if (ended := last.get('exported')) is None:
    return ''
  epochs = getattr(run.data, 'epochs', 0)
  setting = 'data.epochs' if epochs else 'steps'
  key, wanted = (
    ('epochs', epochs) if run.counts_epochs else ('steps', run.steps)
  )
  if ended['reason'] == 'token_budget':
    setting = 'sync.token_budget'
    is_changed = last['run_started']['config_hash'] != schema.config_hash(run)
    if (
      is_changed and not 0 <= run.sync.token_budget <= summary['tokens_merged']
    ):
      return ''
  elif wanted > ended.get(key, 0):
    return ''
  advice = f'raise --config.{setting}'
  if run.launch.runtime == 'virtual':
    advice += f' in another folder, with --config.branch_from={workdir}'
  return (
    f'the run in {workdir} is complete: {ended["global_step"]} global '
    f'steps; to continue it, {advice}'
  )


def write(
  workdir: pathlib.Path,
  status: str | None,
  *,
  chaos: Callable[[Row], object] | None = None,
  page: Literal['required', 'optional', 'none'] = 'required',
  may_rebuild: bool = True,
) -> Row:
  """Writes the summary and the report of a run that has ended, and returns the former.

  Args:
    workdir: The run directory.
    status: How it has ended, or None if the directory must tell.
    chaos: Returns the summary's entry for the injected faults, given the rest.
    page: Whether the report is written, and whether failing to is an error.
    may_rebuild: See `overview.load`.
  """
  mirrors.upload_soon(workdir)  # A preempted machine has only seconds left.
  run = overview.load(workdir, status == OK, may_rebuild=may_rebuild)
  if status == OK:
    summary_lib.check_accounting(run)
  summary = summary_lib.summary_of(run, status)
  faults = {'chaos': chaos(summary)} if chaos else {}
  summary_lib.write_summary(workdir, summary | faults)
  try:
    if page != 'none':
      disk.write_atomic(RunDir(workdir).report, report.render(run, summary))
  except Exception as error:
    if page == 'required':
      raise
    logs.tell(logs.WARNING, f'the report could not be written: {error!r}')
  return summary | faults


def warn(workdir: pathlib.Path, summary: Row, *, was_watched: bool) -> None:
  """Prints the main warnings of a summary, and those that no syncer has printed."""
  texts = [summary['divergence'], summary.get('token_warning')]
  texts += (
    summary_lib.nonfinite_loss(summary),
    *summary.get('site_warnings', ()),
    *summary_lib.vacancy_warnings(summary),
  )
  if not was_watched:
    texts += summary_lib.stall_warnings(summary)
    texts += summary_lib.island_warnings(summary)
  for text in filter(None, texts):
    logs.tell(logs.WARNING, text)
  departures.warn_of_period(workdir, summary, was_watched=was_watched)


def close_books(
  workdir: pathlib.Path,
  status: str | None = None,
  plan: real.RunPlan | None = None,
  islands: int = 0,
  was_watched: bool = True,
  page: Literal['required', 'optional'] = 'required',
) -> int:
  """Summary and report of a run that has ended; returns the exit code.

  Args:
    workdir: of the run.
    status: ok, interrupted or failed; None: as the folder tells, and what a
      summary of this very end says that nothing else does.
    plan: of faults; what it asks for decides the exit code too.
    islands: configured.
    was_watched: Whether a syncer has printed its warnings.
    page: Whether failing to write the report is an error.
  """
  before = summary_lib.stored(workdir) if status is None else {}
  status = status or before.get('status')

  def chaos(summary: Row) -> object:
    if plan is None:
      return before['chaos']
    return criteria.entry(workdir, summary, plan.criteria, islands)

  try:
    summary = write(
      workdir,
      status,
      chaos=chaos if plan is not None or 'chaos' in before else None,
      page=page,
      may_rebuild=bool(before) or status != INTERRUPTED,
    )
  except overview.FarBehindError:
    logs.tell(
      'summary',
      'the summary is left out, so that the run can resume at once;'
      ' `diloco-jax report` writes it',
    )
    return EXIT_CODES[INTERRUPTED]
  departures.warn_of_period(workdir, summary, was_watched=was_watched)
  tell(workdir, summary)
  code = EXIT_CODES.get(summary['status'], EXIT_CODES[FAILED])
  missed = not summary.get('chaos', {'ok': True})['ok']
  return code or (EXIT_CODES[FAILED] if missed else 0)


def tell(workdir: pathlib.Path, summary: dict[str, Any]) -> None:
  """Prints the main results of a run, and its warnings."""
  shown = (
    'status', 'merges', 'effective_h', 'eval_loss', 'tokens_trained',
    'goodput', 'timely_share', 'wall_s',
    *(x for x in summary if x.startswith(scalars.EVAL + scalars.SOURCE_LOSS)),
  )  # fmt: skip
  shown = [x for x in shown if summary.get(x) is not None]
  parts = []
  for key in shown:
    value = summary[key]
    text = f'{value:.4g}' if isinstance(value, float) else str(value)
    parts.append(f'{key} {text}')
  logs.tell('summary', ', '.join(parts), {key: summary[key] for key in shown})
  for row in summary.get('sites', ()):
    logs.tell('site', sites.describe(row), row)
  for text in summary_lib.caveats(summary):
    logs.tell(logs.WARNING, text)
  for name, x in summary.get('chaos', {}).get('criteria', {}).items():
    said = 'reached' if x['ok'] else 'MISSED'
    text = f'chaos: {name} {said}: {x["got"]}, wanted {x["wanted"]}'
    logs.tell('criterion', text, x)
  logs.tell('folder', f'run directory: {workdir} (summary.json, report.html)')
