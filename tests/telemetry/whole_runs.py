"""Reads a whole run or a whole event log at once, as only tests need to."""

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.display import report


def summarize(workdir, status=None, strict=True):
  run = overview.load(workdir, strict)
  if strict:
    summary.check_accounting(run)
  return summary.summary_of(run, status)


def write_report(workdir):
  path = RunDir(workdir).report
  path.write_text(report.render(overview.load(workdir, strict=False)), 'utf-8')
  return path


def effective_h(tape, each=False, slow=()):
  periods = accounting.Periods(each)
  for line in tape:
    periods.on_tape(line)
  return periods.median(slow)


def unreported_tokens(tape, islands):
  parameters = max(1, sum(accounting.sizes_of(tape)))
  return accounting.unreported_token_params(tape, islands) // parameters


def accounting_problems(tape):
  return tuple(accounting.Accounts(tape).problems())
