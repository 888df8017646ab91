"""`compare`: the differing settings, results and loss curves of runs."""

from collections.abc import Sequence
import os
import pathlib

from absl import flags

from diloco_jax.bucket import reading
from diloco_jax.cli import parser
from diloco_jax.config import serialization
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import locations
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.display import page
from diloco_jax.telemetry.display import svg


def _load(folders: Sequence[pathlib.Path]) -> list[overview.Overview]:
  runs: list[overview.Overview] = []
  problems = []
  for folder in folders:
    try:
      run = overview.load(folder, strict=False, saves=False)
    except (UserError, AttributeError):  # Or another program's config.json.
      run = None
    if run is None or not run.config_hash:
      got = 'no run' if folder.is_dir() else 'no directory'
      fix = 'give the --workdir of a run'
      problems.append(Problem(str(folder), got, 'a run directory', fix))
    else:
      runs.append(run)
  if problems:
    raise UserError(problems)
  return runs


def _settings(run: overview.Overview) -> dict[str, object]:
  """Returns the run's settings, including those that are newer than the run."""
  flat = serialization.upgraded(run.config)
  flat.pop('given', None)
  flat.pop('checkpoint.branch_point', None)
  return flat


def _names(folders: Sequence[locations.Location]) -> list[str]:
  names = [os.path.basename(os.path.abspath(x)) for x in folders]
  return names if len(set(names)) == len(names) else list(map(str, folders))


def _plots(
  title: str,
  names: Sequence[str],
  curves: Sequence[comparison.Curve],
  marks: Sequence[tuple[float, float, str]],
  markers: bool = False,
) -> str:
  named = list(zip(names, curves, strict=True))
  by_tokens = [
    svg.Series(name, x.tokens, x.losses, markers=markers) for name, x in named
  ]
  by_time = [
    svg.Series(name, x.seconds, x.losses, markers=markers) for name, x in named
  ]
  at_tokens = [svg.Mark(x, text) for _, x, text in marks]
  at_times = [svg.Mark(x, text) for x, _, text in marks]
  charts = page.charts(
    svg.line_chart(
      f'{title} by tokens', by_tokens, 'tokens', 'loss', at_tokens, zoom=True
    ),
    svg.line_chart(f'{title} by time', by_time, 'time (s)', 'loss', at_times),
  )
  return page.section(title, charts)


def _write(
  out: pathlib.Path, text: str, folders: Sequence[pathlib.Path]
) -> None:
  def refusal(got: str) -> UserError:
    expected = 'a writable .html file outside the runs'
    return UserError([Problem(f'--out={out}', got, expected, '')])

  if out.suffix != '.html':
    raise refusal('another suffix')
  for folder in folders:
    if out.resolve().is_relative_to(folder.resolve()):
      raise refusal(f'a file in the run {folder}')
  try:
    disk.write_atomic(out, text)
  except OSError as e:
    raise refusal(e.strerror or str(e)) from e


def compare(folders: Sequence[locations.Location], out: pathlib.Path) -> str:
  """Writes a page with tables and plots to `out`; returns the tables as text.

  Raises:
    UserError: A directory holds no run, or `out` cannot be used.
  """
  if not folders:
    raise UserError([Problem('RUN', 'nothing', 'run directories', '')])
  locations.require_local(out, '--out')
  local = [reading.local(x, reading.RECORDS) for x in folders]
  runs, names = _load(local), _names(folders)
  for run in runs:
    for problem in run.problems:
      logs.tell(logs.WARNING, f'not readable: {problem}')
  own = [_settings(run) for run in runs]
  settings, results = comparison.differing(own), comparison.results(runs)
  groups = comparison.over_seeds(names, own, results)
  head = 'runs that differ only in their seed', 'held-out loss'
  same = 'No settings differ.'
  marks = [
    (seconds, tokens, f'{name}, {text}')
    for name, run in zip(names, runs, strict=True)
    for seconds, tokens, text in comparison.marks(run)
  ]
  held_out = [*map(comparison.held_out_curve, runs)]
  training = comparison.smoothed([*map(comparison.training_curve, runs)])
  sections = (
    _plots('Held-out loss', names, held_out, marks, markers=True),
    _plots('Training loss', names, training, marks),
    page.section(
      'Differing settings',
      page.table(('setting', *names), settings) or f'<p>{same}</p>',
    ),
    page.section(
      'Results',
      page.table(('result', *names), results),
      page.table(head, groups),
    ),
  )
  _write(out, page.document('Comparison of runs', sections), local)
  tables = (
    comparison.as_text(('setting', *names), settings) if settings else same,
    comparison.as_text(('result', *names), results),
    *([comparison.as_text(head, groups)] if groups else []),
  )
  return '\n\n'.join(tables)


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  split = parser.split_words(words, booleans=())
  folders = [x.text for x in split if not x.text.startswith('-')]
  tables = compare(folders, args.out)
  print(f'{tables}\n\nplots: {args.out}')  # noqa: T201
  return 0
