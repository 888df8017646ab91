"""What the launcher does with a process that is alive and gets nothing done."""

import os
import pathlib
import signal
import time
import types
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax import config as config_lib
from diloco_jax.host import heartbeat
from diloco_jax.run_dir import RunDir
from diloco_jax.runtimes.processes import supervisor as supervisor_lib
from diloco_jax.runtimes.processes.processes import Child


class Processes:
  """Those of a run, without any."""

  hosts = types.SimpleNamespace(shares_devices=True)

  def __init__(self):
    self.ended = {}

  def take_ended(self):
    return []

  def start(self, role, index, held=False):
    return Child(role, index, mock.Mock(pid=1), pathlib.Path('/no/log'))

  def kill(self, child, exit_):
    del exit_
    self.ended[child] = -signal.SIGKILL

  def end_together(self, child):
    pass


class SupervisionTest(parameterized.TestCase):
  @parameterized.parameters(
    # Up for so long, silent for so long, has joined, its standing, how long a
    # step takes: replaced?
    (700.0, 650.0, False, '', 0.1, True),  # it hangs in its start
    (500.0, 450.0, False, '', 0.1, False),  # which may take long
    (700.0, 60.0, False, '', 0.1, False),  # and longer, while something comes
    (700.0, 60.0, True, 'lapsed', 0.1, True),
    (700.0, 60.0, True, 'lapsed', 30.0, False),  # it is amid a step
    (700.0, 60.0, True, 'lapsed', 0.0, False),  # as the first one of all
    (700.0, 60.0, True, 'live', 0.1, False),  # it has said what it does
    (700.0, 1.0, True, 'lapsed', 0.1, False),
  )
  def test_who_is_replaced(
    self, up_s, silent_s, joined, standing, step_s, expected
  ):
    workdir = pathlib.Path(self.create_tempdir().full_path)
    (workdir / 'run').mkdir()
    config = config_lib.default_config()
    config.islands = 1
    view = types.SimpleNamespace(
      incarnations={},
      standing={0: standing},
      syncer_incarnation=1,
      islands={0: {'step_time_s': step_s}} if step_s else {},
    )
    told = []
    supervisor = supervisor_lib.Supervisor(
      config_lib.resolve(config), workdir, Processes(), view, told.append
    )
    (place,) = supervisor.islands
    supervisor.start(place)
    if joined:
      view.incarnations[0] = 1
    RunDir(workdir).heartbeat('island', 0).touch()
    self.assertLess(place.alive.age_s(), 1.0)
    now = time.monotonic() + silent_s
    place.started_s = now - up_s
    with mock.patch.object(time, 'monotonic', return_value=now):
      supervisor.attend()
    self.assertEqual(any('it is replaced' in x for x in told), expected, told)
    self.assertEqual(place.due_s is not None, expected)

  @parameterized.parameters((600.0, 2), (3600.0, 0))
  def test_a_long_compilation_gets_more_time(self, compiling_s, kills):
    workdir = RunDir(self.create_tempdir().full_path)
    workdir.runtime.mkdir()
    config = config_lib.default_config()
    config.islands = 1
    config.sync.limits.compiling_s = compiling_s
    view = mock.Mock(incarnations={}, standing={}, syncer_incarnation=1)
    told = []
    supervisor = supervisor_lib.Supervisor(
      config_lib.resolve(config),
      workdir.runtime.parent,
      Processes(),
      view,
      told.append,
    )
    (place,) = supervisor.islands
    for _ in range(4):
      supervisor.start(place)
      place.started_s -= 2000
      supervisor.attend()
    self.assertLen([x for x in told if 'start_timeout_s' in x], kills)

  def test_held_islands_are_released_in_turn_and_never_taken_for_hung(self):
    workdir = RunDir(self.create_tempdir().full_path)
    workdir.runtime.mkdir()
    processes, events = Processes(), []

    def start(role, index, held):
      events.append((role, index, held))
      workdir.syncer_address.write_text('here')
      return Child(role, index, mock.Mock(pid=1), pathlib.Path('/no/log'))

    processes.start, processes.release = start, events.append
    processes.poll = lambda: None
    processes.hosts = mock.Mock()
    config = config_lib.default_config()
    config.islands = 2
    view = mock.Mock(incarnations={}, syncer_incarnation=0)
    supervisor = supervisor_lib.Supervisor(
      config_lib.resolve(config), workdir.root, processes, view, print
    )
    supervisor.start_syncers(hold_islands=True)
    self.assertEqual(
      events, [('syncer', 0, False), ('island', 0, True), ('island', 1, True)]
    )
    with mock.patch.object(
      time, 'monotonic', return_value=time.monotonic() + 9e3
    ):
      supervisor.start_first(supervisor.islands[0])
      self.assertEqual(events[3:], [0])
      supervisor.attend()
      supervisor.start_others()
      supervisor.attend()
    self.assertEqual(events[3:], [0, 1])
    self.assertEqual([x.role for x in processes.ended], ['syncer'])

  @parameterized.parameters((None, 0.2), (0.05, 0.05), (3.0, 0.2), (-1.0, 0.2))
  def test_it_wakes_up_when_a_restart_is_due(self, due_in_s, expected_s):
    run = config_lib.resolve(config_lib.default_config())
    processes = mock.Mock()
    supervisor = supervisor_lib.Supervisor(run, None, processes, None, print)
    if due_in_s is not None:
      supervisor.islands[0].due_s = 100.0 + due_in_s
    with mock.patch.object(time, 'monotonic', return_value=100.0):
      supervisor.wait()
    self.assertAlmostEqual(processes.wait.call_args.args[0], expected_s)

  def saving(self, role, writes_for_s):
    """Returns a supervisor whose process goes silent and writes for a while."""
    workdir = RunDir(self.create_tempdir().full_path)
    workdir.runtime.mkdir()
    folder = workdir.checkpoints_of(role if role == 'syncer' else 'island_0')
    folder.mkdir(parents=True)
    config = config_lib.default_config()
    config.islands = 1
    view = types.SimpleNamespace(
      incarnations={},
      standing={0: 'left'},
      syncer_incarnation=1,
      islands={0: {'step_time_s': 1.0}},
      poll=lambda: None,
    )
    self.now = 1.0

    def sleep(_):
      self.now += 5.0
      if self.now < writes_for_s:
        (folder / f'chunk_{self.now}').touch()

    self.enter_context(
      mock.patch.object(time, 'monotonic', side_effect=lambda: self.now)
    )
    self.enter_context(
      mock.patch.object(
        supervisor_lib,
        'time',
        types.SimpleNamespace(monotonic=time.monotonic, sleep=sleep),
      )
    )
    processes = Processes()
    supervisor = supervisor_lib.Supervisor(
      config_lib.resolve(config), workdir.root, processes, view, lambda _: None
    )
    place = supervisor.syncer if role == 'syncer' else supervisor.islands[0]
    child = supervisor.start(place)
    processes.running, processes.poll = lambda _: [child], lambda: None
    view.incarnations[0] = 1
    workdir.heartbeat(role, 0).touch()
    return supervisor, place, sleep

  @parameterized.product(
    [
      {'role': 'island', 'limit_s': supervisor_lib.LAST_SAVE_S},
      {'role': 'syncer', 'limit_s': 20.0},
    ],
    writes_for_s=[0.0, 1000.0],
  )
  def test_a_save_is_killed_only_when_it_stops_advancing(
    self, role, limit_s, writes_for_s
  ):
    supervisor, place, sleep = self.saving(role, writes_for_s)
    while place.child is not None and self.now < 2000:
      sleep(None)
      supervisor.attend()
    self.assertAlmostEqual(self.now, writes_for_s + limit_s, delta=15.0)

  def restoring(self, role, reads_for_s):
    """Returns a supervisor whose processes read for a while and never join."""
    workdir = RunDir(self.create_tempdir().full_path)
    workdir.runtime.mkdir()
    config = config_lib.default_config()
    config.islands = 1
    view = types.SimpleNamespace(incarnations={}, syncer_incarnation=1)
    self.now = 1.0

    def advance(*_):
      self.now += 5.0
      if self.now < reads_for_s:
        workdir.reading(role, 0).touch()
        os.utime(workdir.reading(role, 0), (self.now, self.now))

    self.enter_context(
      mock.patch.object(time, 'monotonic', side_effect=lambda: self.now)
    )
    self.enter_context(mock.patch.object(supervisor_lib, 'wait_for', advance))
    processes = Processes()
    processes.hosts = mock.Mock(shares_devices=True)
    supervisor = supervisor_lib.Supervisor(
      config_lib.resolve(config), workdir.root, processes, view, lambda _: None
    )
    return supervisor, workdir, advance

  @parameterized.product(role=['island', 'syncer'], reads_for_s=[0.0, 3000.0])
  def test_a_restore_is_killed_only_when_it_stops_advancing(
    self, role, reads_for_s
  ):
    supervisor, workdir, advance = self.restoring(role, reads_for_s)
    place = supervisor.syncer if role == 'syncer' else supervisor.islands[0]
    supervisor.start(place)
    if role == 'island':  # Its first heartbeat comes before it restores.
      workdir.heartbeat(role, 0).touch()
    while place.child is not None and self.now < 9000:
      advance()
      supervisor.attend()
    self.assertAlmostEqual(self.now, reads_for_s + 600.0, delta=15.0)

  @parameterized.parameters(0.0, 3000.0)
  def test_a_resume_waits_while_the_syncer_reads(self, reads_for_s):
    supervisor, _, _ = self.restoring('syncer', reads_for_s)
    with self.assertRaisesRegex(RuntimeError, 'did not start'):
      supervisor.start_syncers()
    self.assertAlmostEqual(self.now, reads_for_s + 600.0, delta=15.0)

  @parameterized.parameters(
    ('island', 'wait_for_islands', 0.0, supervisor_lib.LEAVE_S),
    ('island', 'wait_for_islands', 1000.0, supervisor_lib.LAST_SAVE_S),
    ('syncer', 'stop_syncers', 0.0, supervisor_lib.STOP_TIMEOUT_S),
    ('syncer', 'stop_syncers', 1000.0, supervisor_lib.STOP_TIMEOUT_S),
  )
  def test_the_end_of_a_run_waits_while_a_save_advances(
    self, role, method, writes_for_s, limit_s
  ):
    supervisor, _, _ = self.saving(role, writes_for_s)
    getattr(supervisor, method)()
    self.assertAlmostEqual(self.now, writes_for_s + limit_s, delta=15.0)

  @parameterized.parameters((0, False), (4, True))
  def test_a_leader_of_another_rank_is_waited_for(self, code, given_up):
    workdir = pathlib.Path(self.create_tempdir().full_path)
    (workdir / 'run').mkdir()
    config = config_lib.default_config()
    config.islands = 1
    view = types.SimpleNamespace(incarnations={}, standing={}, islands={})
    processes = Processes()
    supervisor = supervisor_lib.Supervisor(
      config_lib.resolve(config), workdir, processes, view, lambda _: None
    )
    (place,) = supervisor.islands
    first = supervisor.start(place)
    second, leader = (
      Child('island', 0, mock.Mock(), first.log, rank) for rank in (1, 2)
    )
    processes.end_together, processes.hosts = mock.Mock(), mock.Mock()
    processes.running = lambda _: {second, leader} - processes.ended.keys()
    processes.take_ended = mock.Mock(side_effect=[[first], [second, leader]])
    processes.ended[first] = 0
    supervisor.attend()
    processes.end_together.assert_not_called()
    RunDir(workdir).outcome(0).write_text('{"reason": "finished"}')
    processes.ended |= {second: 0, leader: code}
    supervisor.attend()
    self.assertEqual(
      (place.child, place.due_s, place.given_up), (None, None, given_up)
    )

  def test_a_clock_that_was_set_is_no_silence(self):
    path = pathlib.Path(self.create_tempdir().full_path) / 'alive'
    watch = heartbeat.Watch(path)
    self.assertIsNone(watch.age_s())
    path.touch()
    for shift_s in (-3600.0, 3600.0):
      os.utime(path, (time.time() + shift_s,) * 2)
      self.assertLess(watch.age_s(), 1.0)


if __name__ == '__main__':
  absltest.main()
