"""A sealed event log reads like the plain one, wherever its writer crashed."""

import dataclasses
import errno
import functools
import json
import os
import pathlib
import random
import shutil
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax import run_dir
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation import swarm
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.event_log import tape_recovery
from diloco_jax.telemetry.event_log import tape_segments
from tests.telemetry import synthetic_run
from tests.telemetry import whole_runs

pytestmark = pytest.mark.integration

SMALL = tape_segments.Sealing(segment_bytes=200, replay_bytes=400)


@functools.cache
def simulated(seed):
  """Returns the settings and the log of a run whose syncer restarts."""
  for number in range(100 * seed, 100 * seed + 100):
    scenario = swarm.draw(number)
    if scenario.settings.islands > 3:
      continue
    world = World(scenario)
    world.run_to_end()
    rounded = ({**x, 't_s': round(x['t_s'], 6)} for x in world.tape.lines)
    lines = [json.loads(jsonl.encode_line(x)) for x in rounded]
    if any(x['kind'] == 'recovered' for x in lines):
      # With a short history, the cache forgets versions even in a short run.
      limits = dataclasses.replace(scenario.settings.limits, history_max=4)
      return dataclasses.replace(scenario.settings, limits=limits), lines
  raise AssertionError('no scenario restarts the syncer')


def append(writer, line):
  fields = {k: x for k, x in line.items() if k not in ('kind', 't_s')}
  writer.append(line['kind'], fields, line['t_s'])


def write(log, lines, sealing=None):
  writer = tape.TapeWriter(log, sealing)
  for line in lines:
    append(writer, line)
  writer.close()


def numbered(count, kinds=('merge', 'event')):
  return [
    {'t_s': float(n), 'kind': kind} for n in range(count) for kind in kinds
  ]


def last_of_each_kind(lines):
  return {line['kind']: line for line in lines}


def versions_since(known, oldest):
  return {(k, x) for k in known for x in known[k] if x.merges >= oldest}


def totals(x):
  return (
    x.islands, x.standing, x.incarnations, x.syncer_incarnation, x.merges,
    x.totals.work(), x.timing.totals(), x.bytes_up, x.global_step, x.left_s(99),
    x.evaluation, x.finished, x.now_s, x.refused,
  )  # fmt: skip


class Crash(BaseException):
  pass


class Base(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.enter_context(mock.patch.object(os, 'fsync'))  # For speed.
    self.root = self.new_folder()
    self.log = run_dir.RunDir(self.root).syncer_tape

  def new_folder(self):
    return pathlib.Path(self.create_tempdir().full_path)


class CrashTest(Base):
  def crashing(self, rng, action):
    """Runs `action`, and may kill it before or after any change to the disk.

    Returns:
      Whether it was killed. If so, the files are as they were at that moment.
    """
    image = self.root.with_name(self.root.name + '.image')

    def point(chance):
      if not image.exists() and rng.random() < chance:
        shutil.copytree(self.root, image)
        raise Crash

    def around(function, chance):
      def call(*args):
        point(chance)
        result = function(*args)
        point(chance)
        return result

      return call

    def half(fd, data, real=os.write):
      return real(fd, data[: max(64, len(data) // 2)])

    with mock.patch.multiple(
      os,
      replace=around(os.replace, 0.08),
      unlink=around(os.unlink, 0.08),
      fsync=around(lambda fd: None, 0.03),
      write=around(half, 0.0005),
    ):
      try:
        action()
        return False
      except Crash:
        pass
    shutil.rmtree(self.root)
    image.rename(self.root)
    return True

  def assertRecovers(self, settings, lines):
    self.assertEqual(tape.read_tape(self.log, events=False), lines)
    found = tape_recovery.read(self.log, settings)
    memory = tape_reader.read_tape(settings, lines) if lines else None
    self.assertEqual(found.memory(), memory)
    whole = tape_recovery.read(self.log, settings, whole=True)
    self.assertEqual(found.saved, whole.saved)
    for p, made in enumerate(memory.history if memory else ()):
      oldest = made[0].version.merges
      self.assertEqual(
        versions_since(found.versions[p], oldest),
        versions_since(whole.versions[p], oldest),
      )
    recent = tape.iterate_recent(self.log)
    self.assertEqual(last_of_each_kind(recent), last_of_each_kind(lines))

  @parameterized.parameters(range(3))
  def test_recovery_summary_and_tail_are_exact(self, seed):
    self.check(seed)

  @parameterized.parameters(range(3, 20))
  @pytest.mark.extended
  def test_more_seeds(self, seed):
    self.check(seed)

  def check(self, seed):
    settings, lines = simulated(seed)
    rng = random.Random(seed)
    size = sum(len(jsonl.encode_line(x)) for x in lines)
    sealing = tape_segments.Sealing(size // 8, size // 3)
    tail, followed = tape_segments.Tail(self.log, size // 10), []
    done = crashes = 0

    def run():
      own = tape_recovery.with_cache(sealing, self.log, settings)
      writer = tape.TapeWriter(self.log, own)
      try:
        for line in lines[done:]:
          writer.append(tape.EVENT, {}, line['t_s'])
          append(writer, line)
          if rng.random() < 0.02:
            followed.extend(tail.poll())
      finally:
        writer.close()

    while self.crashing(rng, run):
      crashes += 1
      before, done = done, len(tape.read_tape(self.log, events=False))
      self.assertGreaterEqual(done, before)
      self.assertRecovers(settings, lines[:done])
    self.assertGreater(crashes, 2)
    self.assertRecovers(settings, lines)
    with mock.patch.object(tape_segments, 'open_sealed', self.fail):
      self.assertFalse(tape_recovery.read(self.log, settings).has_all_versions)
    self.assertLessEqual(len(run_dir.recovery_caches(self.log)), 2)
    self.assertEmpty(list(self.root.rglob('.*')))
    while (new := tail.poll()) or tail.is_behind:
      followed += new
    self.assertEqual([json.loads(x) for x in followed], lines)
    plain = self.new_folder()
    write(run_dir.RunDir(plain).syncer_tape, lines)
    self.assertEqual(
      whole_runs.summarize(self.root), whole_runs.summarize(plain)
    )

  def test_an_unusable_cache_is_rebuilt(self):
    settings, lines = simulated(0)
    sealing = tape_segments.Sealing(100_000, 0)
    write(
      self.log, lines, tape_recovery.with_cache(sealing, self.log, settings)
    )
    grown = dataclasses.replace(
      settings,
      islands_max=settings.lanes + 2,
      first_lanes=settings.first_lanes or settings.lanes,
    )
    self.assertGreater(grown.lanes, settings.lanes)
    self.assertFalse(tape_recovery.read(self.log, grown).has_all_versions)
    self.assertRecovers(grown, lines)
    limits = dataclasses.replace(settings.limits, history_max=7)
    other = dataclasses.replace(settings, limits=limits)
    self.assertTrue(tape_recovery.read(self.log, other).has_all_versions)
    self.assertRecovers(other, lines)
    for path in run_dir.recovery_caches(self.log):
      path.write_bytes(path.read_bytes()[:-9])
    self.assertTrue(tape_recovery.read(self.log, settings).has_all_versions)
    tape_recovery.with_cache(sealing, self.log, settings)
    self.assertFalse(tape_recovery.read(self.log, settings).has_all_versions)
    self.assertRecovers(settings, lines)
    run_dir.sealed_segment(self.log, 1).unlink()
    with self.assertRaisesRegex(jsonl.MalformedLineError, '000001.*missing'):
      tape_recovery.read(self.log, settings)


class SealingTest(Base):
  def test_a_short_log_is_one_plain_file(self):
    write(self.log, numbered(3), SMALL)
    self.assertEqual(list(self.log.parent.iterdir()), [self.log])
    self.assertEqual([x for _, x in jsonl.read_lines(self.log)], numbered(3))

  def test_events_are_kept_up_to_the_bound_and_in_the_current_file(self):
    write(self.log, numbered(31), SMALL)
    kept = [x['t_s'] for x in tape.read_tape(self.log) if x['kind'] == 'event']
    self.assertEqual(kept, [*range(8), 28, 29, 30])
    self.assertEqual(tape.read_tape(self.log, False), numbered(31, ['merge']))

  def test_a_long_plain_log_is_sealed_whole_when_it_is_opened(self):
    write(self.log, numbered(100))
    write(self.log, [], SMALL)
    self.assertLen(self.log.read_bytes().splitlines(), 1)
    self.assertEqual(tape.read_tape(self.log), numbered(100))

  def test_recent_lines_include_the_highest_step_and_time(self):
    highest = {'t_s': 1.0, 'kind': 'merge', 'global_step': 90}
    newest = {'t_s': 500.0, 'kind': 'merge', 'global_step': 80}
    write(self.log, [highest, newest, *numbered(50)], SMALL)
    recent = list(tape.iterate_recent(self.log))
    self.assertEqual(recent[:2], [highest, newest])
    self.assertLess(len(recent), 8)

  def test_a_reader_is_not_disturbed_by_sealing(self):
    write(self.log, numbered(10), SMALL)
    lines = tape.iterate_tape(self.log, events=False)
    first = next(lines)
    write(self.log, numbered(40)[20:], SMALL)
    self.assertEqual([first, *lines], numbered(12, ['merge']))

  def test_no_line_is_lost_while_an_old_writer_lives(self):
    old, new = (tape.TapeWriter(self.log, SMALL) for _ in range(2))
    lines = numbered(60, ['merge'])
    for n, line in enumerate(lines[:40]):
      append((old, new)[n % 2], line)
    self.assertFalse(run_dir.sealed_folder(self.log).exists())
    old.close()
    for line in lines[40:]:
      append(new, line)
    new.close()
    self.assertTrue(run_dir.sealed_folder(self.log).exists())
    self.assertEqual(tape.read_tape(self.log), lines)

  def test_a_failed_seal_only_postpones_it(self):
    full = OSError(errno.ENOSPC, 'No space left on device')
    with (
      mock.patch.object(os, 'replace', side_effect=full),
      self.assertLogs(level='WARNING'),
    ):
      write(self.log, numbered(20), SMALL)
    self.assertEqual([x for _, x in jsonl.read_lines(self.log)], numbered(20))

  @parameterized.named_parameters(
    ('missing', lambda x: x.unlink()),
    ('cut', lambda x: x.write_bytes(x.read_bytes()[:-12])),
    ('empty', lambda x: x.write_bytes(b'')),
    ('swapped', lambda x: shutil.copy(x.with_name('000001.jsonl.gz'), x)),
  )
  def test_a_damaged_segment_is_named(self, damage):
    write(self.log, numbered(20), SMALL)
    damage(run_dir.sealed_segment(self.log, 2))
    with self.assertRaisesRegex(jsonl.MalformedLineError, '000002.jsonl.gz'):
      tape.read_tape(self.log)
    view = live_reader.RunView(self.root)
    while view.poll():
      pass
    self.assertEqual((view.merges, view.bad_lines), (16, 1))

  def test_a_newer_format_is_refused(self):
    write(self.log, numbered(20), SMALL)
    text = self.log.read_text().replace('"format":2', '"format":3')
    self.log.write_text(text)
    with self.assertRaisesRegex(jsonl.MalformedLineError, 'newer version'):
      tape.read_tape(self.log)


class SavedViewTest(Base):
  def setUp(self):
    super().setUp()
    self.enter_context(mock.patch.object(live_reader, 'SAVE_EVERY', 1))
    synthetic_run.write_run(self.root)
    self.lines = tape.read_tape(self.log)
    self.log.unlink()
    write(self.log, self.lines[:10], tape_segments.Sealing(500, 0))
    live_reader.RunView(self.root).catch_up()

  def caught_up(self):
    """Returns the lines that a resumed view reads, and checks its totals."""
    resumed = live_reader.RunView(self.root)
    fold = live_reader.RunView._fold
    with mock.patch.object(
      live_reader.RunView, '_fold', autospec=True, side_effect=fold
    ) as folding:
      resumed.catch_up()
    fresh = live_reader.RunView(self.root)
    while fresh.poll():
      pass
    self.assertEqual(totals(resumed), totals(fresh))
    return [x.args[-1] for x in folding.call_args_list]

  def test_a_resume_reads_only_what_is_new(self):
    write(self.log, self.lines[10:], tape_segments.Sealing(500, 0))
    new = [x for x in self.lines[10:] if x['kind'] != tape.EVENT]
    self.assertEqual(self.caught_up(), new)
    self.assertEmpty(self.caught_up())

  def test_it_starts_over_if_lines_were_lost(self):
    path = run_dir.RunDir(self.root).metrics_of('island_0')
    path.write_text(''.join(path.read_text().splitlines(keepends=True)[:-2]))
    self.assertIn(self.lines[0], self.caught_up())


if __name__ == '__main__':
  absltest.main()
