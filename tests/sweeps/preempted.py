"""A sweep of six runs whose machine can vanish. Usage: WORKDIR [SEED METHOD MOMENT]."""

import os
import signal
import sys
import time

import diloco_jax
from diloco_jax.bucket import ownership
from diloco_jax.run_dir import RunDir
from tests.comparisons import regression

METHODS = ['fedbuff', 'parallel_adamw']
SETTINGS = {'islands': 2, 'steps': 120, 'sync.period': 4, 'data.batch': 8}


class Machine:
  """Vanishes in one run, after the bucket has got `saves` of its checkpoints."""

  doomed = ()
  current = ()
  saved = set()  # noqa: RUF012


def vanish():
  os.kill(os.getpid(), signal.SIGKILL)


def publish(
  owner, entries, *arguments, original=ownership.Owner.publish, **more
):
  """The blocks of `entries` are in the bucket by now, but their manifest is not."""
  saved = {*filter(RunDir.is_checkpoint, entries)}
  is_doomed = Machine.current == Machine.doomed[:2]
  if is_doomed and Machine.saved and saved - Machine.saved:
    vanish()
  original(owner, entries, *arguments, **more)
  if is_doomed:
    Machine.saved |= saved
    if saved and Machine.doomed[2] == 'training':
      vanish()


def watch():
  """Slows the doomed run down, and changes nothing that the sweep compares."""
  from diloco_jax.runtimes import running
  from diloco_jax.runtimes.virtual import islands

  run, step = running.run_for, islands.Training.step

  def logged(caller, task, config, *arguments):
    Machine.current = str(config.seed), config.method
    print('trains', *Machine.current, flush=True)
    if (*Machine.current, 'start') == Machine.doomed:
      vanish()
    return run(caller, task, config, *arguments)

  def slowly(*arguments, **more):
    if Machine.current == Machine.doomed[:2]:
      time.sleep(0.1)
    return step(*arguments, **more)

  running.run_for, islands.Training.step = logged, slowly
  ownership.Owner.publish = publish


def sweep(workdir):
  config = regression.config_of(SETTINGS | {'checkpoint.wall_every_s': 0.2})
  return diloco_jax.sweep(
    config,
    workdir,
    grid={'method': METHODS},
    seeds=range(3),
    baseline=False,
    task=regression.Task(),
  )


if __name__ == '__main__':
  Machine.doomed = tuple(sys.argv[2:])
  watch()
  sweep(sys.argv[1])
