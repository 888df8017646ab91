"""The study's results, as text and as a self-contained page."""

from collections.abc import Iterator, Mapping, Sequence
import itertools
import pathlib

from diloco_jax.host.fs import disk
from diloco_jax.methods import common
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import summary as summary_lib
from diloco_jax.telemetry.display import page
from diloco_jax.training import utilization
from experiments.studies.published import rows as rows_lib
from experiments.studies.published import tokens

_HEAD = (
  'Row', 'Held-out loss', 'Published', 'Difference', 'Tokens trained',
  'Tokens/s', 'MFU',
)  # fmt: skip
_NONE = '-'
_SOURCE = (
  "The published losses are second-hand, from the repository of the paper's"
  ' authors. There is no pass mark, because the spread over seeds is unknown.'
)
_SPEED = (
  'A sequence predicts all its tokens but the first, and those count, also in'
  ' steps that were repeated after a kill. The speed and the MFU cover'
  ' steps and merges, without evaluation and the first steps after each start.'
  ' The MFU counts the whole attention matrix, and needs a known peak.'
)
_DECOUPLED = (
  'The decoupled methods have no published loss, and are not tuned. They run in'
  ' virtual time, which has no real speed, and one island has'
  f" {rows_lib.STRAGGLER_SPEED:.0%} of the others' speed. Those take over its steps,"
  ' and so may read data again. decoupled_diloco has the inner rate, outer rate'
  " and momentum of the row diloco, but the gallery's AdamW, with a weight decay of"
  f' {common.WEIGHT_DECAY}, betas of 0.8 and 0.99, a warm-up of one period and a'
  ' linear decay to zero.'
  ' decoupled_muloco follows its own rules, which were tuned on smaller models.'
)


def speed(folder: pathlib.Path) -> tuple[float | None, float | None]:
  """Returns the tokens per second of all islands, and the MFU."""
  islands = RunDir(folder).island_metrics()
  rows = reader.read_rows(islands[0])
  steady = []
  # The islands of one program take their steps together.
  for _, lines in itertools.groupby(rows, lambda x: x.get('incarnation')):
    steps = 0
    for line in lines:
      if steps >= utilization.UNCOUNTED_STEPS and line.get('step_time_s'):
        steady.append(line)
      steps += line.get('steps', 0)

  def mean(key: str) -> float | None:
    pairs = [
      (x[key], x['steps'] * x['step_time_s']) for x in steady if key in x
    ]
    seconds = sum(t for _, t in pairs)
    return sum(x * t for x, t in pairs) / seconds if seconds else None

  of_one = mean('tokens_per_s')
  return of_one and of_one * len(islands), mean('mfu')


def _cell(value: float | None, form: str) -> str:
  return _NONE if value is None else format(value, form)


def _result(row: rows_lib.Row, *, is_comparable: bool) -> list[str]:
  if not row.is_finished:
    status = row.summary().get('status', 'unfinished')
    return [row.name, status, *[_NONE] * (len(_HEAD) - 2)]
  summary, target = row.summary(), rows_lib.TARGETS.get(row.name)
  loss = row.held_out_loss()
  rate, mfu = speed(row.folder) if target else (None, None)
  difference = loss - target if is_comparable and target else None
  return [
    row.name,
    _cell(loss, '.3f'),
    _cell(target, '.3f'),
    _cell(difference, '+.3f'),
    _cell(summary['tokens_trained'], ',.0f'),
    _cell(rate, ',.0f'),
    _cell(mfu, '.1%'),
  ]


def _notes(
  rows: Sequence[rows_lib.Row], record: tokens.Record, changes: Sequence[str]
) -> Iterator[str]:
  if changes:
    yield (
      'This is not a reproduction, and so has no differences. It changes the'
      f' published experiment with {" ".join(changes)}.'
    )
  yield _SOURCE
  if (version := record.versions['datasets']) != tokens.AUTHORS_DATASETS:
    yield (
      f'The documents were shuffled by datasets {version}, so their order may'
      f" differ from that of the authors' {tokens.AUTHORS_DATASETS}."
    )
  yield _SPEED
  if any(x.name in rows_lib.DECOUPLED for x in rows):
    yield _DECOUPLED
  for row in rows:
    caveats = summary_lib.caveats(row.summary()) if row.is_finished else []
    yield from (f'{row.name}: {x}' for x in caveats)


def _listed(values: Mapping[str, str], between: str) -> str:
  return ', '.join(f'{k}{between}{x}' for k, x in values.items())


def write(
  path: pathlib.Path,
  rows: Sequence[rows_lib.Row],
  record: tokens.Record,
  changes: Sequence[str],
) -> str:
  """Writes the page, and returns its losses and notes as text.

  Args:
    path: The page's file.
    rows: The rows, which may be unfinished.
    record: The complete tokens.
    changes: The flags that make this another experiment than the published one.
  """
  results = [_result(x, is_comparable=not changes) for x in rows]
  notes = list(_notes(rows, record, changes))
  starts = [
    (row.name, _listed(x['machine'], ' '), _listed(x['settings'], '='))
    for row in rows
    for x in row.starts()
  ]
  files = [(k, f'{x:,}', record.sha256[k]) for k, x in record.wanted.items()]
  sections = [
    page.section('Results', page.table(_HEAD, results), page.paragraphs(notes)),
    page.section(
      'Each start of a row', page.table(('Row', 'Machine', 'Settings'), starts)
    ),
    page.section(
      'Data',
      page.table(('Repository', 'Revision'), record.revisions.items()),
      page.table(('File', 'Tokens', 'SHA-256'), files),
      page.table(('Library', 'Version'), record.versions.items()),
    ),
  ]
  title = 'The table of arXiv 2607.03011 at 178 M parameters'
  style = 'td { white-space: normal; }'
  disk.write_atomic(path, page.document(title, sections, style))
  lines = [''.join(f'{x:<17}' for x in y).rstrip() for y in (_HEAD, *results)]
  return '\n'.join([*lines, '', *notes])
