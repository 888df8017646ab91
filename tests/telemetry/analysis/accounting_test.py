"""Definitions, on cases small enough to work out by hand."""

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import history
from diloco_jax.telemetry.analysis import totals
from tests.telemetry import synthetic_run as synthetic
from tests.telemetry import whole_runs


def row(t_s, steps, step_time_s):
  return {'t_s': t_s, 'steps': steps, 'step_time_s': step_time_s}


def history_of(tape=(), rows=()):
  found = history.History()
  for line in tape:
    found.on_tape(line)
  for island, line in rows:
    found.on_row(island, line)
  return found


class TimeTest(parameterized.TestCase):
  @parameterized.parameters(
    # The median step takes 1 s, so a gap counts beyond 10 s.
    ([(1.0, 1), (11.0, 1)], 0.0),
    ([(1.0, 1), (11.5, 1)], 0.5),
    ([(1.0, 1), (31.0, 1), (32.0, 1), (52.0, 1)], 30.0),
    ([(1.0, 1)], 0.0),
    # The steps of a row are a step time apart.
    ([(1.0, 1), (31.0, 6)], 15.0),
  )
  def test_downtime(self, rows, expected):
    found = history_of(rows=[(0, row(t_s, steps, 1.0)) for t_s, steps in rows])
    self.assertAlmostEqual(found.downtime_s(), expected)


def merge(fragment, steps, inputs=(), drain=False):
  return {
    'kind': 'merge', 'fragment': fragment, 'steps': steps, 'drain': drain,
    'inputs': [[island, 1, 0, 1, 1, 1.0] for island in inputs],
  }  # fmt: skip


class EffectivePeriodTest(absltest.TestCase):
  def test_mean_over_fragments_then_median_over_islands(self):
    tape = [
      merge(0, [[0, 0], [1, 0], [2, 0]]),
      merge(1, [[0, 10], [1, 5], [2, 1]]),
      merge(0, [[0, 20], [1, 10], [2, 2]]),
      merge(0, [[0, 44], [1, 22], [2, 4]]),
      merge(1, [[0, 50], [1, 25], [2, 5]]),
    ]
    # Island 0: (44 / 2 + 40 / 1) / 2 = 31; island 1 half of it; 2: 3.
    self.assertAlmostEqual(whole_runs.effective_h(tape), 15.5)

  def test_one_merge_of_a_fragment_tells_nothing(self):
    self.assertIsNone(whole_runs.effective_h([merge(0, [[0, 5]])]))
    self.assertIsNone(whole_runs.effective_h([]))

  def test_absence_restart_and_drain_are_left_out(self):
    tape = [
      merge(0, [[0, 0], [1, 0]]),
      merge(0, [[0, 10]]),
      merge(0, [[0, 20], [1, 20]]),
      merge(0, [[0, 3], [1, 30]]),  # island 0 is back at an older step
      merge(0, [[0, 13], [1, 40]]),
      merge(0, [[0, 14], [1, 41]], drain=True),
    ]
    self.assertAlmostEqual(whole_runs.effective_h(tape), 10.0)

  def test_a_dead_or_restarted_island_does_not_shorten_the_period(self):
    def by(island, steps):
      return {**merge(0, steps), 'inputs': [[island]]}

    tape = [
      by(1, [[0, 10], [1, 10]]),
      by(0, [[0, 20], [1, 12]]),  # Island 1 died at step 12.
      {'kind': 'admitted', 'island': 1},
      by(1, [[0, 30], [1, 14]]),  # Restored from a checkpoint.
    ]
    self.assertAlmostEqual(whole_runs.effective_h(tape), 10.0)

  def test_where_rounds_are_ones_own_only_ones_own_count(self):
    tape = [
      merge(0, [[0, 0], [1, 0]], inputs=[0]),
      merge(0, [[0, 4], [1, 4]], inputs=[1]),
      merge(0, [[0, 10], [1, 10]], inputs=[0]),
      merge(0, [[0, 14], [1, 14]], inputs=[1]),
    ]
    self.assertAlmostEqual(whole_runs.effective_h(tape, each=True), 10.0)
    self.assertAlmostEqual(whole_runs.effective_h(tape), 14 / 3)


class TokensTest(parameterized.TestCase):
  def test_exact_until_the_last_division(self):
    large = (1 << 70) + 1
    self.assertEqual(accounting.per_parameter(large * 3, 3), large)
    self.assertIsInstance(accounting.per_parameter(6, 3), int)
    self.assertEqual(accounting.per_parameter(7, 2), 3.5)
    self.assertIsNone(accounting.per_parameter(None, 3))
    self.assertIsNone(accounting.per_parameter(7, 0))

  def test_the_books_of_the_example_add_up(self):
    tape = synthetic.tape()
    self.assertEqual(whole_runs.accounting_problems(tape), ())
    books = whole_runs.token_params(tape)
    self.assertEqual(books, (1_900_000, 1_469_900, 410_000, 20_100, 30_000))
    self.assertEqual(books.trained, books.merged + books.lost + books.pending)

  def test_what_an_island_had_that_was_away_at_the_end_is_lost(self):
    tape = synthetic.tape()
    lapsed = synthetic.line(
      12.65, 'lapsed', island=0, incarnation=1, silent_s=15.0
    )
    tape.insert(-5, lapsed)
    # It has come back, in whatever way: the syncer knows.
    self.assertEqual(whole_runs.token_params(tape).pending, 20_100)
    away = [
      {**x, 'alive': False}
      if (x['kind'], x.get('island'), x.get('incarnation'))
      == ('island_total', 0, 1)
      else x
      for x in tape
    ]
    books = whole_runs.token_params(away)
    self.assertEqual((books.lost, books.pending), (410_100, 20_000))

  def test_a_run_that_goes_on_has_no_books_yet(self):
    tape = synthetic.tape()
    tape.append(tape[0] | {'t_s': 14.0, 'incarnation': 2})
    self.assertIsNone(whole_runs.token_params(tape))

  def test_samples_that_were_trained_on_again(self):
    # Island 1 made 5 steps, 4 of them merged; its next lease begins after
    # those. Island 0 has seen nothing twice.
    tape = synthetic.tape()
    self.assertIsNone(history_of(tape).tokens_repeated())
    for island, incarnation, begin, first_step in (
      (0, 1, 0, 0), (1, 1, 0, 0), (1, 2, 40, 5)
    ):  # fmt: skip
      lease = synthetic.line(
        0.0, 'admitted', island=island, incarnation=incarnation, begin=begin,
        first_step=first_step, samples_per_step=10,
      )  # fmt: skip
      tape.insert(1, lease)
    (last,) = [
      x for x in tape
      if x['kind'] == 'island_total' and x['incarnation'] == 2
    ]  # fmt: skip
    last.update(steps=2, tokens=700)  # tokens count on from the checkpoint
    self.assertEqual(history_of(tape).tokens_repeated(), 100)
    # Its rows tell of two steps more than it could report.
    rows = [(1, synthetic.row(6.0, 1, 7, 7, 5.0))]
    self.assertEqual(history_of(tape, rows).tokens_repeated(), 200)

  def test_what_died_with_the_syncer_is_told_by_rows(self):
    tape, rows = synthetic.tape(), synthetic.ISLANDS
    self.assertEqual(whole_runs.unreported_tokens(tape, rows), 0)
    more = {**rows, 1: [*rows[1], synthetic.row(13.0, 2, 9, 2, 3.0)]}
    self.assertEqual(whole_runs.unreported_tokens(tape, more), 200)

  def test_syncer_crashes_leave_the_totals_equal_to_the_rows(self):
    # Each island had one of its fragments merged without a report, and had an
    # incarnation that never reported.
    counts = totals.Totals()
    counts.on_tape(synthetic.tape()[0])
    for k in range(4):
      counts.on_tape(synthetic.total(9.0, k, 1, False, 0, 300, 300, 0, 0))
      counts.on_tape(synthetic.total(9.0, k, 2, False, -5, 0, 0, 0, 0))
      counts.on_row(
        k,
        {
          't_s': 1.0,
          'incarnation': 1,
          'step': 5,
          'steps': 5,
          'row_tokens': 500,
        },
      )
    counts.on_tape(synthetic.tape()[-1])
    work = counts.work()
    self.assertEqual(work['tokens_merged'] + work['tokens_lost'], 2000)
    self.assertEqual(work['tokens_trained'], 2000)
    self.assertEqual(work['inner_steps_total'], 20)

  @parameterized.parameters('trained', 'merged', 'lost', 'pending')
  def test_each_wrong_figure_is_found(self, name):
    tape = synthetic.tape()
    tape[-3][f'{name}_token_params'] += 1
    problems = whole_runs.accounting_problems(tape)
    self.assertNotEmpty(problems)
    self.assertIn('island 0, incarnation 1', problems[0])

  def test_negative_figures_are_found(self):
    tape = synthetic.tape()
    tape[-2]['pending_token_params'] -= 30_000
    tape[-2]['lost_token_params'] += 30_000
    self.assertEqual(
      whole_runs.accounting_problems(tape),
      ('island 1, incarnation 2: merged, lost or pending is negative',),
    )

  def test_merges_without_a_total_are_found(self):
    tape = synthetic.tape()
    del tape[-2]
    self.assertEqual(
      whole_runs.accounting_problems(tape),
      ('island 1, incarnation 2: merges, but no total',),
    )

  def test_a_restarted_syncer_may_have_given_up_merges(self):
    tape = synthetic.tape()
    tape[5]['inputs'][0][4] += 1
    self.assertLen(whole_runs.accounting_problems(tape), 1)
    tape.insert(-6, {**tape[0], 't_s': 12.61, 'incarnation': 2})
    self.assertEmpty(whole_runs.accounting_problems(tape))


class CounterTest(parameterized.TestCase):
  @parameterized.parameters(
    ([], None),
    ([None], None),
    ([5], 5),
    ([1, 5, 5, 9], 9),
    ([1, 5, 2, 4, 1], 10),
    ([1, None, 3.5], 3.5),
  )
  def test_restarts_are_added(self, values, expected):
    counter = accounting.Counter()
    for value in values:
      counter.add(value)
    self.assertEqual(counter.total, expected)


if __name__ == '__main__':
  absltest.main()
