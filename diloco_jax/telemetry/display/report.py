"""report.html: one self-contained page about a run.

It works on the folder of a run that was interrupted: what is missing is said,
and left out.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import participants
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.analysis import description
from diloco_jax.telemetry.analysis import faults as faults_lib
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis import summary as summary_lib
from diloco_jax.telemetry.display import page
from diloco_jax.telemetry.display import svg
from diloco_jax.telemetry.logs import duration_text
from diloco_jax.telemetry.logs import number_text

SKIPPED_MAX = 200  # skipped steps listed one by one
_FAULTS_MAX = 200  # The newest faults and processes that are shown.
FAULT_NAMES = {
  faults_lib.DEATH: 'crash',
  faults_lib.FREEZE: 'stall',
  faults_lib.PREEMPTION: 'preemption',
  faults_lib.CUT: 'network partition',
}


# Sections.


def _notices(run: overview.Overview, summary: Mapping[str, Any]) -> str:
  # A syncer that a user starts has no process table, and needs no evaluator.
  optional = [str(RunDir().processes), str(RunDir().evaluator_metrics)]
  if not set(optional).issuperset(run.missing):
    optional = []  # The folder is incomplete, so they may have been lost too.
  items = [f'{name} is missing' for name in run.missing if name not in optional]
  items += [f'not readable: {problem}' for problem in run.problems]
  items += [
    f'token accounting is inconsistent: {problem}'
    for problem in run.history.accounting_problems()
  ]
  if not run.history.ending:
    items.append('the run has not finished, or was interrupted')
  items += summary_lib.caveats(summary)
  return page.notices(items)


def _headline(summary: reader.Row) -> str:
  """The few figures that most readers want, as one row."""
  figures: tuple[tuple[str, str, Callable[[float], str]], ...] = (
    ('status', 'status', str),
    ('held-out loss', 'eval_loss', '{:.4f}'.format),
    ('held-out accuracy', 'eval_accuracy', '{:.1%}'.format),
    ('tokens trained', 'tokens_trained', '{:,.0f}'.format),
    ('duration', 'wall_s', duration_text),
    ('goodput', 'goodput', '{:.1%}'.format),
    ('merged on time', 'timely_share', '{:.1%}'.format),
    ('effective H', 'effective_h', '{:.1f}'.format),
  )
  shown = {
    label: text(summary[key])
    for label, key, text in figures
    if summary[key] is not None
  }
  return page.table(list(shown), [list(shown.values())])


def _label(run: overview.Overview, island: int) -> str:
  name = participants.names(run.workdir).get(island)
  return f'island {participants.label(island, name)}'


def _islands(contributions: Sequence[reader.Row]) -> str:
  head = (
    'island',
    'share of merged tokens',
    'share of weight',
    'share of merges',
    'effective H',
    'limited by',
    'mean staleness',
    'highest staleness',
  )
  rows = [
    (
      participants.label(x['island'], x.get('name')),
      number_text(x['token_share'], '.1%'),
      number_text(x['weight_share'], '.1%'),
      number_text(x['merge_share'], '.1%'),
      number_text(x['effective_h'], '.1f'),
      x['limited_by'],
      number_text(x.get('staleness_mean'), '.1f'),
      x.get('staleness_max'),
    )
    for x in contributions
  ]
  return page.section('Islands', page.table(head, rows)) if rows else ''


def _sites(run: overview.Overview, found: Sequence[reader.Row]) -> str:
  """Returns the epochs and the held-out loss of each site's data."""
  head = (
    'data of',
    'rows',
    'epochs',
    'first held-out loss',
    'last held-out loss',
  )
  forms = {
    'rows': ',',
    'epochs': ',.2f',
    'first_eval_loss': '.4f',
    'eval_loss': '.4f',
  }
  rows, curves = [], []
  for site in found:
    rows.append(
      (site['name'], *(number_text(site[k], x) for k, x in forms.items()))
    )
    own = [x for x in run.sites if x['site'] == site['site']]
    curves.append(
      _series(site['name'], own, 'global_step', sites.LOSS, markers=True)
    )
  chart = _titled('Held-out loss by site', curves, 'global step', 'loss')
  return (
    page.section('Data', page.table(head, rows), page.charts(chart))
    if rows
    else ''
  )


def _changes(run: overview.Overview) -> str:
  if not run.changes:
    return ''
  keys = ('time', 'global_step', 'setting', 'old', 'new')
  rows = [[x.get(key) for key in keys] for x in run.changes]
  head = [key.replace('_', ' ') for key in keys]
  return page.section('Changes on resume', page.table(head, rows))


def _series(
  name: str, rows: Sequence[reader.Row], x: str, y: str, **style: bool
) -> svg.Series:
  """Returns the line of two fields, through the rows that have `x`."""
  used = [row for row in rows if row.get(x) is not None]
  xs, ys = [row[x] for row in used], [row.get(y) for row in used]
  return svg.Series(name, xs, ys, **style)


def _curves(run: overview.Overview, x: str, y: str) -> list[svg.Series]:
  """One line an island, of two fields of its rows."""
  return [
    _series(_label(run, k), rows, x, y) for k, rows in run.islands.items()
  ]


def _held_out(
  run: overview.Overview, x: str, y: str = 'eval_loss'
) -> svg.Series:
  return _series('held-out', run.evaluator, x, y, strong=True, markers=True)


def _live_islands(run: overview.Overview) -> str:
  """Returns a chart of their number, if a trace or a fault has changed it."""
  rows = [x for x in run.syncer if 'live' in x and not x.get('ending')]
  counts = [x['live'] for x in rows]
  if len(set(counts) - {0}) < 2 and not run.setting('chaos'):
    return ''
  # Each count holds until the next row.
  times = np.repeat([x['t_s'] for x in rows], 2)[1:].tolist()
  line = svg.Series('live islands', times, np.repeat(counts, 2)[:-1].tolist())
  return svg.line_chart(
    'Live islands', [line], 'time (s)', 'islands', from_zero=True
  )


def _loss(run: overview.Overview, marks: Sequence[svg.Mark]) -> str:
  events = comparison.events(run)
  return page.section(
    'Loss',
    page.charts(
      svg.line_chart(
        'Loss by step',
        [*_curves(run, 'step', 'loss'), _held_out(run, 'global_step')],
        'inner step (global step for held-out loss)',
        'loss',
        [svg.Mark(*x) for x in events],
        zoom=True,
      ),
      svg.line_chart(
        'Loss by time',
        [*_curves(run, 't_s', 'loss'), _held_out(run, 't_s')],
        'time (s)',
        'loss',
        marks,
      )
      + _live_islands(run),
    ),
    page.charts(_source_losses(run)),
    page.table(('global step', 'event'), sorted(events)),
  )


def _source_losses(run: overview.Overview) -> str:
  """Returns a chart of the held-out loss of each source of a mixture."""
  prefix = scalars.EVAL + scalars.SOURCE_LOSS
  curves = [
    _series(name, run.evaluator, 'global_step', prefix + name, markers=True)
    for name in sorted(_names(run.evaluator, prefix))
  ]
  return _titled('Held-out loss by source', curves, 'global step', 'loss')


def _titled(
  title: str, series: Sequence[svg.Series], x_label: str, y_label: str
) -> str:
  return page.titled(title, svg.line_chart(title, series, x_label, y_label))


def _names(rows: Sequence[reader.Row], prefix: str) -> set[str]:
  keys = set().union(*rows)
  return {key.removeprefix(prefix) for key in keys if key.startswith(prefix)}


def _task_metrics(run: overview.Overview) -> str:
  """Returns a chart for each metric that the task reports besides its loss."""
  held_out = {
    name
    for name in _names(run.evaluator, scalars.EVAL) - {'loss'}
    if not name.startswith(scalars.SOURCE_LOSS)
  }
  charts = page.charts(
    *(
      _titled(
        name,
        [
          *_curves(run, 'step', scalars.TRAIN + name),
          _held_out(run, 'global_step', scalars.EVAL + name),
        ],
        'inner step (global step for held-out values)',
        'value',
      )
      for name in sorted(_names(run.rows, scalars.TRAIN) | held_out)
    )
  )
  return page.section('Task metrics', charts) if charts else ''


def _of_syncers(run: overview.Overview, key: str) -> list[svg.Series]:
  """Returns a line for each syncer shard, through its rows that have `key`."""
  curves = []
  for shard, rows in enumerate(run.shard_rows):
    used = [row for row in rows if row.get(key) is not None]
    name = f'shard {shard}' if run.shards > 1 else 'syncer'
    curves.append(_series(name, used, 'global_step', key))
  return curves


def _optimization(run: overview.Overview) -> str:
  rate = _curves(run, 'step', scalars.LEARNING_RATE)
  norm = _curves(run, 'step', scalars.GRAD_NORM)
  rows = [x for own in run.shard_rows for x in own]
  outer_norm = _of_syncers(run, 'pseudo_gradient_norm')
  cosine = _of_syncers(run, 'pseudo_gradient_cosine')
  charts = page.charts(
    _titled('Learning rate', rate, 'inner step', 'learning rate'),
    _titled('Gradient norm', norm, 'inner step', 'L2 norm'),
    _titled('Pseudo-gradient norm', outer_norm, 'global step', 'L2 norm'),
    _titled('Cosine between islands', cosine, 'global step', 'cosine'),
    *(
      _titled(
        name, _of_syncers(run, scalars.MERGE + name), 'global step', 'value'
      )
      for name in sorted(_names(rows, scalars.MERGE))
    ),
  )
  return page.section('Optimization', charts) if charts else ''


def _skipped(run: overview.Overview) -> str:
  """Returns the steps whose loss or gradient was not finite."""
  rows = [
    (island, x['step'], *samples)
    for island, own in sorted(run.history.islands.items())
    for x in own.skipped
    for samples in x['samples'] or [(None,) * 4]
  ]
  head = ('island', 'step', 'lane', 'lanes', 'begin', 'end')
  note = (
    '<p>The loss or the gradient of these steps was not finite. The last four '
    'columns are the lease of the batch. At most '
    f'{SKIPPED_MAX} are listed.</p>'
  )
  table = page.table(head, rows[:SKIPPED_MAX])
  return page.section('Skipped steps', note, table) if rows else ''


def _sample(run: overview.Overview) -> str:
  """Returns the newest text sample, which only language models generate."""
  row = run.history.evaluations.sample
  if not row:
    return ''
  note = f'The model of step {row.get("global_step")} wrote this text.'
  return page.section(
    'Text sample', page.paragraphs([note]), page.preformatted(row['sample'])
  )


def _rounds(run: overview.Overview) -> str:
  rounds = run.history.rounds
  closed = rounds.closed.rows()
  merges = rounds.merges.rows('t_s', 'merged')
  reasons = run.history.totals.rounds_closed
  return page.section(
    'Rounds and merges',
    _contributions(run),
    page.charts(
      svg.line_chart(
        'Live, participating and merged islands',
        [
          _series('in the merge', merges, 't_s', 'merged'),
          _series('participating', closed, 't_s', 'participating'),
          _series('live', closed, 't_s', 'live'),
        ],
        'time (s)',
        'islands',
        from_zero=True,
      ),
      svg.line_chart(
        'Round duration',
        [
          _series('round', closed, 't_s', 'duration_s'),
          _series('grace window', closed, 't_s', 'grace_s'),
        ],
        'time (s)',
        'seconds',
        from_zero=True,
      ),
    ),
    page.headed(
      'Why rounds closed', ('reason', 'rounds'), sorted(reasons.items())
    ),
    page.headed(
      'Islands excluded from rounds',
      ('island', 'reason', 'rounds'),
      [(*key, count) for key, count in sorted(rounds.left_out.items())],
    ),
    page.folded(
      f'The last {len(rounds.newest)} rounds of {rounds.closed.count}',
      _round_table(rounds.newest),
    ),
  )


def _contributions(run: overview.Overview) -> str:
  """Who is in which merge, as a grid."""
  rounds = run.history.rounds
  islands = sorted(int(x.removeprefix('island_')) for x in rounds.members)
  shares = [rounds.merges.column(f'island_{k}', spikes=False) for k in islands]
  happened = np.nan_to_num(np.array(shares, ndmin=2))
  grid = svg.share_grid(
    'Which merges each island contributed to',
    [_label(run, island) for island in islands],
    happened,
    'merges in order (darker: more contributions)',
  )
  return page.titled('Contributions', grid)


def _round_table(closed: Sequence[Mapping[str, Any]]) -> str:
  rows = []
  for line in closed:
    rows.append(
      (
        round(line['t_s'], 2),
        '.'.join(str(part) for part in line['round']),
        line['fragment'],
        line['reason'],
        ' '.join(map(str, line.get('islands', ()))),
        ', '.join(f'{island}: {why}' for island, why in line['left_out']),
        line.get('duration_s'),
        line.get('grace_s'),
      )
    )
  return page.table(
    ('time (s)', 'round', 'fragment', 'close reason', 'contributed', 'excluded',
     'duration (s)', 'grace (s)'),
    rows,
  )  # fmt: skip


def _traffic(run: overview.Overview, marks: Sequence[svg.Mark]) -> str:
  curves = [_series(x, run.syncer, 't_s', f'bytes_{x}') for x in ('up', 'down')]
  return page.section(
    'Traffic',
    page.charts(
      svg.line_chart(
        'Bytes to and from the syncer',
        curves,
        'time (s)',
        'bytes',
        marks,
        from_zero=True,
      )
    ),
  )


def _throughput(run: overview.Overview, marks: Sequence[svg.Mark]) -> str:
  rows = []
  for island, own in sorted(run.history.islands.items()):
    times = (
      own.step_times.at(0.5),
      own.exchange_times.at(0.99),
      own.longest_exchange_s,
    )
    rows.append((island, own.steps, *(x and 1e3 * x for x in times)))
  return page.section(
    'Throughput',
    page.charts(
      svg.line_chart(
        'Tokens per second',
        _curves(run, 't_s', 'tokens_per_s'),
        'time (s)',
        'tokens/s',
        marks,
        from_zero=True,
      ),
      svg.line_chart(
        'Model FLOPs utilization',
        _curves(run, 't_s', 'mfu'),
        'time (s)',
        'MFU',
        marks,
        from_zero=True,
      ),
      svg.line_chart(
        'Time in the exchange',
        _curves(run, 't_s', 'exchange_s'),
        'time (s)',
        'seconds (maximum)',
        marks,
        from_zero=True,
      ),
    ),
    page.table(
      ('island', 'steps', 'median step (ms)', 'exchange p99 (ms)',
       'exchange max (ms)'),
      rows,
    ),
  )  # fmt: skip


def _faults(run: overview.Overview, faults: Sequence[Mapping[str, Any]]) -> str:
  return page.section(
    'Faults',
    f'<p>These are the last {_FAULTS_MAX} of {len(faults):,} faults. '
    'All are in summary.json.</p>'
    * (len(faults) > _FAULTS_MAX),
    page.table(
      ('time (s)', 'fault', 'target', 'rejoined after (s)', 'first merge after (s)'),
      [
        (x['t_s'], FAULT_NAMES[x['kind']], x['target'], x['back_s'],
         x['first_merge_s'])
        for x in faults[-_FAULTS_MAX:]
      ],
    )
    or '<p>No faults were detected.</p>',
    page.folded(
      'Processes' + f' (the last {_FAULTS_MAX})'
      * (len(run.processes) > _FAULTS_MAX),
      page.table(
        ('role', 'index', 'incarnation', 'started (s)', 'ended (s)', 'exit'),
        [
          (x.get('role'), x.get('index'), x.get('incarnation'),
           x.get('started_s'), x.get('ended_s'), x.get('exit'))
          for x in run.processes[-_FAULTS_MAX:]
        ],
      ),
    ),
  )  # fmt: skip


def _settings(tree: Any, prefix: str = '') -> list[tuple[str, Any]]:
  """A nested configuration as (dotted path, value)."""
  if not isinstance(tree, dict):
    return [(prefix, tree)]
  found = []
  for name, value in tree.items():
    found.extend(_settings(value, f'{prefix}.{name}' if prefix else str(name)))
  return found


def render(run: overview.Overview, summary: reader.Row | None = None) -> str:
  """The page of a folder that has been read."""
  summary = summary or summary_lib.summary_of(run)
  marks = [
    svg.Mark(x['t_s'], f'{x["target"]}: {FAULT_NAMES[x["kind"]]}')
    for x in summary['faults'][-_FAULTS_MAX:]
    # A trace's marks would hide the curves.
    if not run.setting('chaos_speedup')
  ]
  flat = {
    key: value
    for key, value in summary.items()
    if key
    not in (
      'faults',
      'changes',
      'contributions',
      'sites',
      'site_warnings',
      'token_warning',
      'spikes',
    )
  }
  name = run.workdir.resolve().name
  title = f'{summary["preset"] or "run"} · {name}'
  settings = sorted(_settings(run.config)) if run.config else []
  sections = (
    _notices(run, summary),
    page.section(
      'Summary',
      page.paragraphs([description.of_run(run)] if run.config else []),
      _headline(summary),
      page.folded(
        'All figures', page.table(('metric', 'value'), list(flat.items()))
      ),
    ),
    _loss(run, marks),
    _islands(summary['contributions']),
    _sites(run, summary['sites']),
    _changes(run),
    _task_metrics(run),
    _optimization(run),
    _skipped(run),
    _sample(run),
    _rounds(run),
    _faults(run, summary['faults']),
    _throughput(run, marks),
    _traffic(run, marks),
    page.section(
      'Configuration',
      page.paragraphs(
        [f'Hash {run.config_hash[:16]}'] if run.config_hash else []
      ),
      page.folded('All settings', page.table(('setting', 'value'), settings)),
    ),
  )
  return page.document(title, sections)
