"""Every process of a closed island keeps only the loop's own arrays."""

import gc
import multiprocessing
import pathlib
import signal
import sys
import threading

import jax
import numpy as np
import portpicker
import pytest

from diloco_jax.errors import UserError
from diloco_jax.island.hook import JoinError
from tests.island.own_loop import loop

_SIZE = 1 << 14
_FAILED_JOINS = 'timed_out', 'interrupted'


def _zeros():
  rows = jax.NamedSharding(jax.make_mesh((4,), ('d',)), jax.P('d'))
  zeros = np.zeros(_SIZE, 'f')
  return jax.make_array_from_callback(zeros.shape, rows, zeros.__getitem__)


def _train(folder, ending):
  island = loop.connect(folder, _zeros())
  # The worker of a data loader inherits the sockets.
  fork = multiprocessing.get_context('fork')
  worker = fork.Process(target=signal.pause)
  worker.start()

  def step():
    params = island.params + 1
    island.step(params, tokens=4, state={'sum': params.sum()})

  last_step = 5 if ending == 'early' else 100
  while not island.should_stop and island.global_step < last_step:
    step()
    if ending == 'reports' and not island.should_stop:
      island.report(loss=1.0)
  if ending == 'reports':  # The island stays, although its peers have stopped.
    step()
    island.report(loss=0.5)
  try:
    island.close()
    island.close()
    _check_that_only_parameters_remain()
  finally:
    worker.kill()


def _fail_to_join(folder, ending):
  """The run waits for a second island, which never comes."""
  params = _zeros()
  if ending == 'interrupted':
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(15)
    with pytest.raises((KeyboardInterrupt, UserError)):
      loop.connect(folder, params)
    signal.alarm(0)
  else:
    with pytest.raises((JoinError, UserError), match='within 10 s'):
      loop.connect(folder, params, timeout_s=10)
  gc.collect()
  _check_that_only_parameters_remain()


def _check_that_only_parameters_remain():
  for thread in threading.enumerate():
    if thread.name == 'peer':
      thread.join(30)
      assert not thread.is_alive()
  buffers = {
    shard.data.unsafe_buffer_pointer()
    for x in jax.live_arrays()
    if x.size == _SIZE
    for shard in x.addressable_shards
  }
  assert len(buffers) == jax.local_device_count(), len(buffers)


@pytest.mark.slow
@pytest.mark.parametrize(
  'ending', ['reports', 'finished', 'early', *_FAILED_JOINS]
)
def test_each_process_holds_only_its_parameters(
  ending, start, syncer, tmp_path
):
  islands = 2 if ending in _FAILED_JOINS else 1
  syncer(
    {'preset': 'diloco', 'islands': islands, 'steps': 16, 'sync.period': 4}
  )
  port = portpicker.pick_unused_port()
  processes = [
    start('-m', 'tests.island.own_loop.closing_test', tmp_path, ending, port, k)
    for k in range(2)
  ]
  assert [x.wait(120) for x in processes] == [0, 0]


if __name__ == '__main__':
  loop.initialize(*sys.argv[3:])
  if sys.argv[2] in _FAILED_JOINS:
    _fail_to_join(pathlib.Path(sys.argv[1]), sys.argv[2])
  else:
    _train(pathlib.Path(sys.argv[1]), sys.argv[2])
