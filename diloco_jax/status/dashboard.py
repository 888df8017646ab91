"""The data behind the status page: islands, rounds and curves."""

from collections.abc import Callable, Iterator, Mapping
import contextlib
import functools
import json
import pathlib
import secrets
import shlex
import shutil
import threading
import time
from typing import Any

from diloco_jax.bucket import staging
from diloco_jax.protocol.syncer.unequal import speeds
from diloco_jax.run_dir import RunDir
from diloco_jax.status import outcome as outcome_lib
from diloco_jax.status import prometheus
from diloco_jax.status.fault_history import Evidence
from diloco_jax.status.outcome import Outcome
from diloco_jax.status.scrapes import Scrapes
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import participants
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis import summary as summary_lib
from diloco_jax.telemetry.analysis.history import History
from diloco_jax.telemetry.analysis.live_reader import RunView
from diloco_jax.telemetry.checkpoint_files import CheckpointFiles

Row = dict[str, Any]

ROUNDS_MAX = 50  # told one by one
FAULTS_MAX = 50
PIECE_BYTES = 1 << 19  # of each file, at a time
FRESH_S = 0.4  # readers that come sooner get what was read for another one

_OF_A_ROUND = (
  't_s', 'round', 'fragment', 'reason', 'contributed', 'members', 'left_out',
  'duration_s',
)  # fmt: skip


class Board:
  """One run, for any number of readers.

  It reads nothing until somebody asks, and then only what is new. Safe to
  call from several threads.

  Attributes:
    scrapes: The requests of Prometheus.
    outcome: That of the run, if this process is the one that runs it.
    starting: The run's path or URL while its folder is not ready to be read.
  """

  def __init__(
    self,
    workdir: pathlib.Path,
    look: Callable[[], Mapping[int, Row]] | None = None,
    name: str = '',
    *,
    may_rebuild: bool = True,
  ) -> None:
    """Opens nothing yet.

    Args:
      workdir: the run folder.
      look: newest rows by island, from whoever knows islands that write their
        metrics elsewhere.
      name: what people call the folder; '': its path.
      may_rebuild: Whether to read long logs that the cache lacks. Otherwise the
        totals are left out until another process has rebuilt the cache.
    """
    self._workdir = workdir
    self._name = name or str(workdir)
    self._look = look
    self._lock = threading.Lock()
    self._epoch = secrets.token_hex(4)  # cursors of other boards are void
    self._may_rebuild = may_rebuild
    self._polled_at = -FRESH_S
    self._evidence = Evidence(workdir)
    self._checkpoints = CheckpointFiles(workdir)
    self.scrapes = Scrapes(workdir)
    self.outcome: Outcome | None = None
    self.starting = ''

  def metrics(self) -> str:
    """Returns the answer to a scrape."""
    if self.starting:
      is_running = self.outcome is Outcome.RUNNING
      health = {
        'run': self.starting,
        'outcome': self.outcome,
        'running': int(is_running),
      }
      return prometheus.text({}, health)
    return prometheus.text(self.latest(), self.health(), self.scrapes.counter)

  def save_counters(self) -> None:
    """Stores the final counters of a run that has been scraped."""
    if self.scrapes.has_begun:
      self._polled_at = -FRESH_S
      self.metrics()
      self.scrapes.save()

  def read(self, cursor: str = '') -> Row:
    """What there is to say, as JSON values.

    Args:
      cursor: of an earlier answer: curves and rounds begin after it, and the
        configuration is left out. '' or one that is not known: everything.
    """
    with self._lock:
      answer = self._latest()
      epoch, _, number = cursor.partition('.')
      # No cursor of ours is longer, and huge numbers take long to read.
      whole = epoch != self._epoch or not number[:16].isdecimal()
      since = -1 if whole else int(number[:16])
      history = self._view.history
      rounds = list(history.rounds.newest)[-ROUNDS_MAX:]
      answer |= {
        'cursor': f'{self._epoch}.{history.lines}',
        'whole': whole,
        'faults': [x._asdict() for x in self._evidence.faults[-FAULTS_MAX:]],
        'rounds': [
          {k: x.get(k) for k in _OF_A_ROUND}
          for x in rounds
          if x['line'] > since
        ],
        'curves': dict(sorted(_curves(history, since))),
      }
      if whole:
        answer['config'] = self._config
      return answer

  def latest(self) -> Row:
    """What stands now: the run, its figures and its islands."""
    with self._lock:
      return self._latest()

  def health(self) -> Row:
    """Returns what the alert rules need besides `latest`, which must precede it."""
    with self._lock:
      view = self._view
      spikes = list(view.history.spikes)[-1:]
      found: Row = {
        **self._outcome(view.totals.status),
        'is_high': sum(
          not (x['is_over'] or x.get('is_abandoned')) for x in spikes
        ),
        'islands': 1
        if self._setting('preset') == 'data_parallel'
        else self._setting('islands'),
        'spikes': None if view.is_partial else view.history.spike_count,
      }
      with contextlib.suppress(OSError):
        for name, value in self._storage():
          found[name] = value
      return found

  def _outcome(self, status: str) -> Row:
    logged = outcome_lib.recorded(self._workdir)
    if logged is None:
      stored = summary_lib.stored(self._workdir).get('status')
      logged = outcome_lib.of_status(str(stored or status))
    outcome = logged if self.outcome is None else self.outcome
    return {
      'run': staging.location(self._workdir.absolute()),
      'outcome': int(outcome),
      # No step is expected between the last merge and the end of the process.
      'running': int(logged is outcome is Outcome.RUNNING),
    }

  def _storage(self) -> Iterator[tuple[str, int]]:
    paths, now = RunDir(self._workdir), time.time()
    durable = staging.durable_times(self._workdir)
    # The download of a run in a bucket says nothing about its machine's disk.
    if not (durable or paths.lock.exists()):
      return
    yield 'disk_free', shutil.disk_usage(paths.root).free
    if durable:
      yield 'upload_age_s', round(now - durable[0])
    if self._setting('checkpoint.every_s'):
      saved_at = durable[1] if durable else self._checkpoints.saved_at()
      yield 'checkpoint_age_s', round(now - saved_at)
    yield 'checkpoint_size', self._checkpoints.size()

  def _latest(self) -> Row:
    self._poll()
    return jsonl.finite(
      {
        'behind': self._view.is_partial,
        'run': self._run(),
        'figures': self._figures_now(),
        'islands': self._islands(),
      }
    )

  @functools.cached_property
  def _config(self) -> Row:
    """The settings of the run; {} where there is no file that can be read."""
    try:
      text = RunDir(self._workdir).config.read_text(encoding='utf-8')
      config = json.loads(text)['config']
    except (OSError, ValueError, KeyError, TypeError):
      return {}
    return config if isinstance(config, dict) else {}

  @functools.cached_property
  def _view(self) -> RunView:
    shards = self._setting('sync.shards') or 1
    return RunView(self._workdir, piece_bytes=PIECE_BYTES, shards=shards)

  def _poll(self) -> None:
    if time.monotonic() - self._polled_at < FRESH_S:
      return
    if self._may_rebuild:
      self._view.catch_up(saves=False)
    else:
      self._view.keep_up()
    if self._evidence.finder is not self._view.history.faults:
      # The view has started again, and so must the pages that follow it.
      self._epoch = secrets.token_hex(4)
      self._evidence.finder = self._view.history.faults
    self._evidence.poll()
    self._polled_at = time.monotonic()

  # Telling.

  def _setting(self, path: str) -> Any:
    value: Any = self._config
    for name in path.split('.'):
      value = value.get(name) if isinstance(value, dict) else None
    return value

  def _run(self) -> Row:
    syncer = self._view.syncer or {}
    steps = self._view.length(self._setting('steps'))
    events = None
    if self._setting('metrics.tensorboard'):
      path = shlex.quote(str(RunDir(self._name).tensorboard_of('')))
      events = f'tensorboard --logdir={path}'
    return {
      'name': self._name,
      'preset': self._setting('preset'),
      'islands': self._setting('islands'),
      'steps': steps,
      'period': self._setting('sync.period'),
      'period_reached': summary_lib.stored(self._workdir).get('effective_h')
      or syncer.get('period_steps'),
      'global_step': self._view.global_step,
      'now_s': self._view.now_s,
      'is_simulated': self._setting('launch.runtime') == 'virtual',
      'left_s': None if steps is None else self._view.left_s(steps),
      'bad_lines': self._view.bad_lines,
      'tensorboard': events,
    }

  def _figures_now(self) -> Row:
    figures = self._view.totals.values()
    figures = {
      **figures,
      **self._view.timing.totals()._asdict(),
      'status': summary_lib.stored(self._workdir).get('status')
      or figures['status'],
      'bytes_up': self._view.bytes_up,
      'bytes_down': self._view.bytes_down,
      'faults': len(self._evidence.faults),
    }
    if self._view.is_partial:
      kept = ('status', 'refusals', 'rounds_closed')
      return {k: x if k in kept else None for k, x in figures.items()}
    return figures

  def _islands(self) -> list[Row]:
    view = self._view
    rows = {**(self._look() if self._look is not None else {}), **view.islands}
    worth = {x['island']: x for x in view.totals.contributions.rows()}
    for site in view.totals.sites.rows(view.workdir):
      for island in site['islands']:
        losses = {k: site[k] for k in ('first_eval_loss', 'eval_loss')}
        worth[island] = worth.get(island, {}) | losses
    told = []
    for island in sorted(rows.keys() | view.standing.keys()):
      row = rows.get(island, {})
      standing = view.standing.get(island, 'joining')
      reason_s, reason = view.history.events.get(island, (None, ''))
      if standing == 'live' and _is_unlisted(view.syncer, island, reason_s):
        standing = 'lapsed'
      usual_s = (row.get('step_time_s') or 0) * (row.get('steps') or 1)
      if usual_s and view.now_s - row['t_s'] > max(speeds.HANG_S, 3 * usual_s):
        row = {**row, 'state': 'paused', 'tokens_per_s': None}
      age_s = row.get('anchors_age_s')
      if age_s is not None:  # it was that old when the row was written
        age_s = round(age_s + view.now_s - row['t_s'], 1)
      told.append(
        {
          'island': island,
          'incarnation': view.incarnations.get(island),
          'up': int(standing == 'live'),
          'state': row.get('state') if standing == 'live' else standing,
          'step': row.get('step'),
          'loss': row.get('loss'),
          'tokens_per_s': row.get('tokens_per_s'),
          'mfu': row.get('mfu'),
          'anchors_age_s': age_s,
          'reason': reason,
          'reason_s': reason_s,
          **worth.get(island, {}),
        }
      )
    return participants.named(told, view.workdir)


def _is_unlisted(
  syncer: Row | None, island: int, event_s: float | None
) -> bool:
  """No line says that an island has lapsed if it crashed with the syncer."""
  if syncer is None or syncer['t_s'] <= (event_s or 0.0):
    return False
  return island not in syncer.get('members', (island,))


def _curves(
  history: History, since: int
) -> Iterator[tuple[str, list[list[float | None]]]]:
  """Yields the time and the values of each point after line `since`."""
  by_site = history.evaluations.by_site.values()
  for name, curves, *fields in (
    ('traffic', history.syncers[0], 'bytes_up', 'bytes_down'),
    ('counts', history.syncers[0], 'live', 'participating'),
    ('committed', history.rounds.merges, 'merged'),
    ('held_out', history.evaluations.curves, 'eval_loss'),
    *((f'site/{x.last["island"]}', x, sites.LOSS) for x in by_site),
    *((f'loss/{k}', x.curves, 'loss') for k, x in history.islands.items()),
  ):
    if curves.last.get('line', -1) <= since:
      continue
    only_full = since >= 0 and not history.ending
    rows = curves.rows(
      'line', 't_s', 'global_step', *fields, only_full=only_full
    )
    if fields[0] in ('eval_loss', sites.LOSS):
      rows = history.evaluations.current(rows)
    points = [
      [round(x['t_s'], 2), *(x[k] and float(f'{x[k]:.6g}') for k in fields)]
      for x in rows
      if x['line'] > since and x[fields[0]] is not None
    ]
    if points:
      yield name, points
