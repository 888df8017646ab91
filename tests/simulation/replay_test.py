"""Tapes of a run go through their machines again; every change is named."""

import contextlib
import io
import json
import pathlib
import shutil
import tempfile
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax.cli import dispatch
from diloco_jax.protocol import messages as m
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.simulation import replay
from experiments import in_process
from tests.equivalence import toy

pytestmark = pytest.mark.integration


def configured(seed=0):
  sync = {'period': 4, 'fragments': 2}
  return toy.configured(
    'decoupled_diloco', islands=2, steps=24, sync=sync, seed=seed
  )


class ReplayTest(parameterized.TestCase):
  @classmethod
  def setUpClass(cls):
    super().setUpClass()
    cls.made = pathlib.Path(tempfile.mkdtemp()) / 'replayed'
    run = configured()
    in_process.run_in_threads(toy.ToyTask(), run, cls.made, evaluate=False)
    cls.addClassCleanup(shutil.rmtree, cls.made.parent)

  def setUp(self):
    super().setUp()
    self.folder = pathlib.Path(self.create_tempdir().full_path) / 'run'
    shutil.copytree(self.made, self.folder)

  def tape(self, name='syncer'):
    path = self.folder / 'tape' / f'{name}.jsonl'
    return path, path.read_text().splitlines()

  def difference(self):
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
      code = replay.main(self.folder)
    self.assertEqual(code, replay.DIFFERENT, out.getvalue())
    return out.getvalue()

  def test_a_run_is_the_same(self):
    told = replay.replay(self.folder, set())
    self.assertEqual(
      [x.path.stem for x in told], ['syncer', 'island_0', 'island_1']
    )
    self.assertGreater(told[0].events, 100)
    self.assertGreater(len(told[0].got), 10)
    self.assertTrue(all(x.ended for x in told))

  @parameterized.product(
    name=('syncer', 'island_1'), share=(0.0, 0.2, 0.5, 0.8, 1.0)
  )
  def test_a_removed_line_is_named(self, name, share):
    path, lines = self.tape(name)
    number = round(share * (len(lines) - 1))
    del lines[number]
    path.write_text('\n'.join(lines) + '\n')
    self.assertIn(f'{path}:{number + 1}: ', self.difference())

  @parameterized.product(name=('syncer', 'island_0'), share=(0.1, 0.4, 0.9))
  def test_an_altered_line_is_named(self, name, share):
    path, lines = self.tape(name)
    number = round(share * (len(lines) - 1))
    line = json.loads(lines[number])
    line['t_s'] += 0.25
    lines[number] = json.dumps(line)
    path.write_text('\n'.join(lines) + '\n')
    told = self.difference()
    self.assertIn(f'{path}:{number + 1}: got', told)
    self.assertIn('expected', told)

  def test_what_an_event_says_of_nothing_else_counts_too(self):
    path, lines = self.tape()
    number = next(k for k, x in enumerate(lines) if '"held_s":' in x)
    line = json.loads(lines[number])
    line['event']['message']['held_s'] += 1.0
    lines[number] = json.dumps(line)
    path.write_text('\n'.join(lines) + '\n')
    self.assertIn(f'{path}:{number + 1}: got', self.difference())

  def test_a_tape_of_another_run_does_not_fit(self):
    # It is whole in itself; the syncer has merged other values.
    other = pathlib.Path(self.create_tempdir().full_path) / 'other'
    run = configured(seed=1)
    in_process.run_in_threads(toy.ToyTask(1), run, other, evaluate=False)
    shutil.copy(
      other / 'tape' / 'island_1.jsonl', self.folder / 'tape' / 'island_1.jsonl'
    )
    self.assertIn('island_1.jsonl:', self.difference())

  @parameterized.parameters(
    (1001, False, 0),  # The syncer was restored from a bucket.
    (1001, True, replay.DIFFERENT),  # What its log has kept must still agree.
    (2, False, replay.DIFFERENT),  # An ordinary restart loses no line.
  )
  def test_merges_lost_with_the_syncers_machine(self, restart, altered, code):
    syncer, *islands = replay.replay(self.folder, set())
    kept = {k: x for k, x in syncer.digests.items() if k[1].merges < 3}
    if altered:
      kept = dict.fromkeys(kept, 'other')
    kept[0, m.Version(restart, 2)] = 'recovered'
    logs = [syncer._replace(digests=kept), *islands]
    out = io.StringIO()
    with (
      mock.patch.object(replay, 'replay_tape', side_effect=logs),
      contextlib.redirect_stdout(out),
    ):
      self.assertEqual(replay.main(self.folder), code, out.getvalue())
    if code == 0:
      merges = [x.version.merges for y in islands for _, x in y.heard]
      lost = sum(x >= 3 for x in merges)
      self.assertIn(f'NOT VERIFIED: {lost} broadcasts', out.getvalue())
      self.assertIn(f' {len(merges) - lost} broadcasts those', out.getvalue())

  def test_a_killed_process_may_end_anywhere(self):
    path, lines = self.tape('island_1')
    path.write_text('\n'.join(lines[: len(lines) // 2]) + '\n{"t_s":')
    with self.assertRaises(replay.DifferenceError):
      replay.replay(self.folder, set())
    told = replay.replay(self.folder, {'island_1'})
    self.assertEqual([x.ended for x in told], [True, True, False])

  def test_a_process_that_was_killed_and_came_back_may_have_sent_more(self):
    """Its first life has lost its last lines; its second was whole."""
    path, lines = self.tape('island_1')
    sends = [k for k, x in enumerate(lines) if '"Encoded"' in x]
    first = lines[: sends[-1]]  # without the last contribution
    began = json.loads(lines[0])
    closed = {'t_s': round(began['now'], 6), 'kind': 'closed', 'digest': ''}
    second = [lines[0], json.dumps(closed)]
    path.write_text('\n'.join([*first, *second]) + '\n')
    told = replay.replay(self.folder, set())
    self.assertEqual(told[2].cut, {(1, 1)})

  def test_kept_arrays_make_theta_again(self):
    config = config_lib.default_config()
    config.islands, config.steps = 2, 12
    config.model.width, config.model.depth, config.model.heads = 16, 1, 2
    config.data.sequence, config.data.batch = 16, 2
    config.sync.fragments, config.sync.period = 2, 4
    config.metrics.tensorboard = False
    config.metrics.tape_payloads = True
    run = config_lib.resolve(config)
    folder = pathlib.Path(self.create_tempdir().full_path) / 'kept'
    in_process.run_in_threads(
      assembly.make_task(run), run, folder, evaluate=False
    )
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
      self.assertEqual(dispatch.run('replay', [f'--workdir={folder}']), 0)
    self.assertRegex(out.getvalue(), r'[1-9]\d* merges done again')
    # Which rounds had contributions depends on the timing of the threads.
    every = {
      x: dict(np.load(x)) for x in RunDir(folder).payloads.glob('merge_*.npz')
    }
    kept = max(
      every, key=lambda x: max(np.abs(y).max() for y in every[x].values())
    )
    arrays = every[kept]
    # An island's first step has rate zero, and Δ is zero after it alone.
    name = max(arrays, key=lambda x: np.abs(arrays[x]).max())
    arrays[name] = arrays[name] * np.float32(1.001)
    np.savez(kept, **arrays)
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
      self.assertEqual(dispatch.run('replay', [f'--workdir={folder}']), 1)
    self.assertIn('syncer.jsonl:', out.getvalue())

  def under_other_rules(self, name, version=None):
    """Returns the lines of a log, with another version of the protocol or none."""
    _, (first, *rest) = self.tape(name)
    machine = json.loads(first)
    self.assertEqual(machine.pop('protocol_version'), m.PROTOCOL_VERSION)
    machine['settings']['unknown_today'] = True
    if version is not None:
      machine['protocol_version'] = version
    return [json.dumps(machine), *rest]

  @parameterized.parameters(
    (None, 'diloco_jax 0.10.0'),
    (3, 'diloco_jax 0.10.0'),
    (4, 'diloco_jax 0.11.0'),
    (5, 'diloco_jax 0.12.0'),
    (m.PROTOCOL_VERSION + 1, 'a later diloco_jax'),
  )
  def test_logs_of_other_rules_name_their_release(self, version, release):
    for name in 'syncer', 'island_0', 'island_1':
      path, _ = self.tape(name)
      path.write_text('\n'.join(self.under_other_rules(name, version)) + '\n')
    with self.assertRaisesRegex(
      errors.UserError, f'replay them with {release}'
    ):
      replay.main(self.folder)

  def test_an_unfinished_log_of_other_rules_is_no_difference(self):
    for name in 'syncer', 'island_0', 'island_1':
      path, _ = self.tape(name)
      path.write_text('\n'.join(self.under_other_rules(name)[:-5]) + '\n')
    with self.assertRaisesRegex(errors.UserError, 'other rules'):
      replay.main(self.folder)

  def test_a_log_is_verified_from_where_todays_rules_continue_it(self):
    path, lines = self.tape('island_1')
    whole = replay.replay_tape(path)
    older = self.under_other_rules('island_1')
    path.write_text('\n'.join([*older, *lines]) + '\n')
    self.assertEqual(replay.replay_tape(path).events, whole.events)
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
      self.assertEqual(replay.main(self.folder), 0, out.getvalue())
    self.assertRegex(
      out.getvalue(),
      r'island_1.jsonl: NOT VERIFIED from .* diloco_jax 0\.10\.0',
    )
    del lines[len(lines) // 2]
    path.write_text('\n'.join([*older, *lines]) + '\n')
    self.assertIn(
      f'{path}:{len(older) + (len(lines) + 1) // 2 + 1}: ', self.difference()
    )

  def test_a_folder_without_tapes_is_a_mistake(self):
    with self.assertRaises(errors.UserError):
      replay.main(pathlib.Path(self.create_tempdir().full_path))


if __name__ == '__main__':
  absltest.main()
