"""What the status page is told: figures, curves and rounds, as they grow."""

import json
import os
import pathlib
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax.status import dashboard
from diloco_jax.status import prometheus
from tests.telemetry import synthetic_run as synthetic


class BoardTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.workdir = pathlib.Path(self.create_tempdir().full_path) / 'run'
    # Readers that come soon get what was read before; tests do not wait.
    self.enter_context(mock.patch.object(dashboard, 'FRESH_S', 0.0))

  def append(self, name, *rows):
    with open(self.workdir / name, 'a', encoding='utf-8') as file:
      file.writelines(json.dumps(row) + '\n' for row in rows)

  def test_figures_are_those_of_the_summary(self):
    synthetic.write_run(self.workdir)
    figures = dashboard.Board(self.workdir).read()['figures']
    self.assertEqual(figures.pop('faults'), len(synthetic.SUMMARY['faults']))
    compared = figures.keys() & synthetic.SUMMARY.keys()
    self.assertGreaterEqual(len(compared), 17)
    for name in compared:
      with self.subTest(name):
        key = f'{name}_in_rounds' if name == 'islands_live' else name
        self.assertEqual(figures[name], synthetic.SUMMARY[key])

  def test_they_are_the_same_however_the_run_was_read(self):
    """Line by line, and in an order that differs from that of time."""
    synthetic.write_run(
      self.workdir, tape_lines=[], islands={0: [], 1: []}, syncer=[],
      evaluator=[],
    )  # fmt: skip
    board = dashboard.Board(self.workdir)
    for line in synthetic.tape():
      self.append('tape/syncer.jsonl', line)
      board.read()
    for island, rows in synthetic.ISLANDS.items():
      for row in rows:
        self.append(f'metrics/island_{island}.jsonl', row)
        board.read()
    self.append('metrics/syncer.jsonl', *synthetic.SYNCER)
    self.append('metrics/evaluator.jsonl', *synthetic.EVALUATOR)
    told = board.read()
    whole = dashboard.Board(self.workdir).read()
    self.assertEqual(told['figures'], whole['figures'])
    self.assertEqual(told['islands'], whole['islands'])

  def test_an_extended_run_shows_its_new_held_out_loss(self):
    synthetic.write_run(self.workdir)
    board = dashboard.Board(self.workdir)
    last = synthetic.EVALUATOR[-1]
    self.assertTrue(last['final'])
    for step, loss, shown in ((0, 9.0, last['eval_loss']), (1, 0.5, 0.5)):
      row = {'t_s': 99.0, 'global_step': last['global_step'] + step}
      self.append('metrics/evaluator.jsonl', row | {'eval_loss': loss})
      self.assertEqual(board.read()['figures']['eval_loss'], shown)

  def test_a_cursor_gets_what_is_new_and_nothing_twice(self):
    synthetic.write_run(self.workdir, tape_lines=synthetic.tape()[:8])
    board = dashboard.Board(self.workdir)
    first = board.read()
    self.assertTrue(first['whole'])
    self.assertEqual(first['config'], synthetic.CONFIG['config'])
    self.assertLen(first['rounds'], 2)
    again = board.read(first['cursor'])
    self.assertFalse(again['whole'])
    self.assertNotIn('config', again)
    self.assertEqual((again['rounds'], again['curves']), ([], {}))
    self.append('tape/syncer.jsonl', *synthetic.tape()[8:])
    new = board.read(again['cursor'])
    self.assertLen(new['rounds'], 5)
    self.assertIn('committed', new['curves'])
    self.assertEqual(
      first['curves'].get('committed', []) + new['curves']['committed'],
      board.read()['curves']['committed'],
    )

  @parameterized.parameters('', 'x', '7', 'other.3', '.', '9' * 10_000)
  def test_a_cursor_of_another_run_gets_everything(self, cursor):
    synthetic.write_run(self.workdir)
    self.assertTrue(dashboard.Board(self.workdir).read(cursor)['whole'])

  def test_islands_with_their_last_reason(self):
    synthetic.write_run(self.workdir, tape_lines=synthetic.tape()[:10])
    zero, one = dashboard.Board(self.workdir).read()['islands']
    self.assertEqual((zero['state'], zero['up']), ('training', 1))
    self.assertEqual((one['state'], one['up']), ('lapsed', 0))
    self.assertEqual(one['reason'], 'lapsed: no progress for 3.0 s')
    self.assertEqual(one['reason_s'], 8.0)
    # Written at 12 s, when they were 0.5 s old; the run is at 13.5 s.
    self.assertEqual(zero['anchors_age_s'], 2.0)

  def test_a_late_contribution_is_counted_but_is_no_event(self):
    tape = synthetic.tape()[:8]
    tape[6]['reason'] = 'late'
    synthetic.write_run(self.workdir, tape_lines=tape)
    told = dashboard.Board(self.workdir).read()
    self.assertEqual(told['islands'][1]['reason'], 'joined (incarnation 1)')
    self.assertEqual(told['figures']['refusals'], {'late': 1})

  def test_islands_whose_metrics_are_elsewhere(self):
    synthetic.write_run(
      self.workdir, tape_lines=synthetic.tape()[:3], islands={}
    )
    row = {'t_s': 3.0, 'step': 7, 'loss': 4.5, 'state': 'training'}
    board = dashboard.Board(self.workdir, lambda: {1: row})
    _, one = board.read()['islands']
    self.assertEqual((one['step'], one['loss']), (7, 4.5))

  def test_the_summary_has_the_last_word_until_the_run_goes_on(self):
    synthetic.write_run(self.workdir, tape_lines=synthetic.tape()[:3])
    board = dashboard.Board(self.workdir)
    self.assertEqual(board.read()['figures']['status'], 'running')
    summary = self.workdir / 'summary.json'
    summary.write_text('{"status": "failed", "effective_h": 24.2}')
    tape = self.workdir / 'tape' / 'syncer.jsonl'
    written = tape.stat().st_mtime
    os.utime(summary, (written, written + 1))
    self.assertEqual(board.read()['figures']['status'], 'failed')
    self.assertEqual(board.read()['run']['period_reached'], 24.2)
    os.utime(tape, (written, written + 2))
    self.assertEqual(board.read()['figures']['status'], 'running')

  def test_an_island_that_crashed_with_the_syncer_is_not_up(self):
    synthetic.write_run(self.workdir, tape_lines=synthetic.tape()[:3])
    self.append('metrics/syncer.jsonl', {'t_s': 20.0, 'members': [1]})
    islands = dashboard.Board(self.workdir).read()['islands']
    self.assertEqual([x['up'] for x in islands], [0, 1])

  def test_nothing_is_there_yet(self):
    told = dashboard.Board(self.workdir).read()
    self.assertEqual(told['figures']['status'], 'running')
    self.assertEqual(told['islands'], [])
    self.assertIn('diloco_merges_total 0.0\n', prometheus.text(told))

  def test_exposition(self):
    evil = 'a"b\\c\nd'
    tape = synthetic.tape()
    tape[6]['reason'] = evil
    synthetic.write_run(self.workdir, tape_lines=tape)
    told = prometheus.text(dashboard.Board(self.workdir).latest())
    self.assertIn('# TYPE diloco_merges_total counter\n', told)
    self.assertIn('\ndiloco_island_step{island="1"} 7.0\n', told)
    self.assertIn('{reason="a\\"b\\\\c\\nd"} 1.0\n', told)
    for line in told.splitlines():
      self.assertRegex(line, r'^(# (HELP|TYPE) .+|diloco_\w+(\{.*\})? \S+)$')


if __name__ == '__main__':
  absltest.main()
