"""The statistics and verdicts of the peer benchmark, which need no PyTorch."""

import json
import pathlib

from absl.testing import absltest
from absl.testing import parameterized
from scipy import stats

from experiments.benchmarks.peers_lib import analysis
from experiments.benchmarks.peers_lib import events
from experiments.benchmarks.peers_lib import harness
from experiments.benchmarks.peers_lib import report
from experiments.benchmarks.peers_lib import spec as spec_lib

SIZE = spec_lib.Size(width=4, step_s=1.0, block=3, blocks=2)


def interval(low, high):
  return {'mean': (low + high) / 2, 'low': low, 'high': high, 'samples': []}


def result(system, timeouts='default', failure='', **metrics):
  return {
    'system': system,
    'size': '1M',
    'timeouts': timeouts,
    'settings': {},
    'failure': failure,
    'metrics': metrics,
  }


def make_spec(folder='', **timeouts):
  return spec_lib.Spec('torchft', '1M', timeouts, 2, 1.0, '', folder)


def steps(kind, times):
  return [
    {'kind': kind, 't': t, 'cpu_s': t / 2, 'bytes': 4e6 * t} for t in times
  ]


def restart(at):
  kinds = ('imported', 'built', 'ready')
  return [
    *({'kind': kind, 't': at + k} for k, kind in enumerate(kinds, 1)),
    {'kind': 'sync', 't': at + 4, 'workers': 0},
    {'kind': 'sync', 't': at + 5, 'workers': 2},
  ]


def record(failure=''):
  """Bare steps take 1 s, and synchronized steps take 1.25 s."""
  start = steps('bare', range(7)) + steps(
    'step', [10 + 1.25 * k for k in range(7)]
  )
  start.append({'kind': 'sync', 't': 17, 'workers': 2})
  alone = [{'kind': 'sync', 't': t, 'workers': 1} for t in (24, 36)]
  memory = {'workers_mib': 30.0, 'coordinator_mib': 5.0}
  return {
    'events': [
      start + restart(18) + steps('step', [29, 30.25, 35.5, 36.75]) + alone[1:],
      start + steps('step', [20.75, 22, 24.25, 29]) + alone[:1] + restart(30.5),
    ],
    'steady': (9, 17.6),
    'kills': [
      {'victim': 0, 'at': 18, 'ended_at': 25, **memory},
      {'victim': 1, 'at': 30.5, 'ended_at': 37, **memory},
    ],
    'failure': failure,
  }


class StatisticsTest(parameterized.TestCase):
  def test_the_interval_of_a_mean_is_students(self):
    samples = [1.0, 2.0, 4.0, 8.0, 3.0]
    got = analysis.estimate(samples)
    want = stats.ttest_1samp(samples, 0).confidence_interval()
    self.assertSequenceAlmostEqual((got['low'], got['high']), want)

  def test_the_interval_of_a_difference_is_welchs(self):
    samples, baseline = [5.0, 9.0, 7.0, 12.0], [1.0, 1.5, 0.5]
    got = analysis.estimate(samples, baseline)
    want = stats.ttest_ind(samples, baseline, equal_var=False)
    self.assertSequenceAlmostEqual(
      (got['low'], got['high']), want.confidence_interval()
    )

  @parameterized.parameters(
    ((1, 2), 'win'), ((1, 10), 'tie'), ((19, 30), 'tie'), ((21, 30), 'loss')
  )
  def test_overlapping_intervals_are_a_tie(self, ours, want):
    got = analysis.verdict(interval(*ours), interval(10, 20))
    self.assertEqual(got, want)

  def test_the_metrics_of_a_trial(self):
    metrics = analysis.summarize(record(), SIZE)
    want = {
      'overhead_ms': [250, 250],
      'cpu_overhead_ms': [125, 125],
      'megabytes_per_step': [5, 5],
      'stall_s': [2, 4],
      'lost_s': [3, 4],
      'sync_gap_s': [7, 13],
      'rejoin_s': [5, 5],
      'memory_mib': [35, 35],
    }
    self.assertEqual({name: metrics[name]['samples'] for name in want}, want)

  def test_a_failed_trial_keeps_only_its_undisturbed_metrics(self):
    failed = record('hung')
    metrics = analysis.summarize(failed, SIZE)
    self.assertIn('overhead_ms', metrics)
    self.assertNotIn('rejoin_s', metrics)
    self.assertEmpty(analysis.summarize(failed | {'steady': None}, SIZE))


class TrialTest(absltest.TestCase):
  def test_a_late_merge_of_the_dead_island_is_no_rejoin(self):
    spec = make_spec(self.create_tempdir().full_path)
    spec.path('run/tape').mkdir(parents=True)
    spec.path('events_0.jsonl').write_text(
      '{"kind": "joined", "t": 2, "incarnation": 2}\n'
      '{"kind": "ready", "t": 3}\n{"kind": "unfinis'
    )
    follower = events.Follower(spec)

    def rejoined_after_merge(incarnation, steps_merged):
      line = {'kind': 'merge', 'inputs': [[0, incarnation, 1, steps_merged]]}
      with spec.path('run/tape/syncer.jsonl').open('a') as file:
        file.write(json.dumps(line, separators=(',', ':')) + '\n')
      follower.poll()
      return events.rejoined_at(follower.events[0], killed_at=1)

    self.assertIsNone(rejoined_after_merge(1, 24))
    self.assertIsNone(rejoined_after_merge(2, 0))
    self.assertIsNotNone(rejoined_after_merge(2, 1))

  def test_the_search_stops_at_the_first_timeouts_that_work(self):
    def run(spec):
      failure = 'evicted' if spec.timeouts['timeout'] < 2 else ''
      return result('torchft', failure=failure) | {'settings': spec.timeouts}

    specs = [make_spec(timeout=x) for x in (1, 2, 3)]
    found = harness.first_that_works(specs, run)
    self.assertEqual(found['settings'], {'timeout': 2})
    self.assertEqual(
      found['rejected'], [{'settings': {'timeout': 1}, 'failure': 'evicted'}]
    )
    self.assertEqual(
      harness.first_that_works(specs[:1], run)['failure'], 'evicted'
    )


class ReportTest(absltest.TestCase):
  def test_the_tables_show_losses_and_failures(self):
    text = report.tables(
      [
        result('diloco_jax', stall_s=interval(1, 1), rejoin_s=interval(7, 9)),
        result('torchft', stall_s=interval(4, 6), rejoin_s=interval(3, 5)),
        result('torchft', 'shortest', failure='hung'),
        result('ddp', 'shortest', rejoin_s=interval(3, 5)),
        result('ddp', 'fp16', stall_s=interval(2, 4)),
      ]
    )
    self.assertIn(
      '| Time to rejoin, s | 1M | 8.0 ± 1.0 | 4.0 ± 1.0 (loss) | failed '
      '| not run | 4.0 ± 1.0 (loss) |',
      text,
    )
    self.assertIn('5.00 ± 1.00 (win)', text)
    self.assertIn('| ddp, fp16 | 1M | no result | 3.00 ± 1.00 |', text)
    self.assertIn('failed: hung', text)

  def test_a_rerun_replaces_only_its_own_line(self):
    path = pathlib.Path(self.create_tempdir().full_path, 'out.jsonl')
    lines = [result('ddp', failure='hung'), result('torchft'), result('ddp')]
    for line in lines:
      report.store(path, line)
    self.assertCountEqual(report.load(path), lines[1:])

  def test_the_page_shows_the_committed_results(self):
    results = report.load(report.RESULTS)
    shown = report.PAGE.read_text('utf-8').split(report.MARKER)[1].strip()
    self.assertEqual(shown, report.page_table(results))


if __name__ == '__main__':
  absltest.main()
