"""Keeps a process that was given accelerators from computing on the CPU.

If a plugin fails to start, JAX only logs that and goes on with the CPU.
"""

from collections.abc import Iterator
import contextlib
import functools
import logging
import logging.handlers
import os
import threading

import jax

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import accelerators
from diloco_jax.telemetry import logs

_SLOW_START_S = 30.0
_ADVICE = {
  accelerators.GPU: 'check `nvidia-smi`, and install the extra '
  f'{accelerators.CUDA_EXTRA}',
  accelerators.TPU: 'install the extra `tpu`, and end any other process that '
  'uses the chips',
}


@functools.cache
def warn_of_missing_extras() -> None:
  for text in accelerators.missing_extras():
    logs.tell(logs.WARNING, text)


@functools.cache
def check_backend() -> None:
  """Warns of a backend that is slow for the work of the host."""
  named = jax.config.values['jax_platforms']
  if named and 'cpu' not in named.split(','):
    logs.tell(
      logs.WARNING,
      f'JAX_PLATFORMS={named} has no CPU, so the work of the host runs on one'
      f' accelerator; set JAX_PLATFORMS={named},cpu',
    )


@contextlib.contextmanager
def _alone_on(platform: str) -> Iterator[None]:
  """A TPU backend waits forever for the other hosts of its slice (JAX issue 19971)."""
  hosts = accelerators.slice_hosts()
  if (
    platform != accelerators.TPU
    or hosts == 1
    or jax.distributed.is_initialized()
  ):
    yield
    return
  advice = accelerators.slice_advice()
  if hosts:
    got = f'one process for {hosts} hosts, which would wait for the others'
    raise UserError([Problem('this TPU slice', got, '', advice)])
  text = (
    f'the TPU has not started yet; if its slice has several hosts, {advice}'
  )
  timer = threading.Timer(_SLOW_START_S, logs.tell, (logs.WARNING, text))
  timer.start()
  try:
    yield
  finally:
    timer.cancel()


def require() -> None:
  """Starts JAX's backends. Raises UserError if the expected one is missing."""
  expected = accelerators.expected_platform(
    jax.config.values['jax_platforms'] or ''
  )
  if not expected:
    return
  logged = logging.handlers.BufferingHandler(capacity=1000)
  logged.setLevel(logging.WARNING)
  logging.getLogger('jax').addHandler(logged)
  try:
    with accelerators.most_memory(), _alone_on(expected):
      if jax.default_backend() != 'cpu':
        return
    cause = 'JAX found no such device'
  except (RuntimeError, AssertionError) as error:  # It asserts on no backend.
    cause = str(error) or 'JAX found no such device'
  finally:
    logging.getLogger('jax').removeHandler(logged)
  errors = [x.exc_info[1] for x in logged.buffer if x.exc_info]
  cause = str(errors[0]) if errors else cause
  job, node = (os.environ.get(x) for x in ('SLURM_JOB_ID', 'SLURMD_NODENAME'))
  where = f' (job {job} on node {node})' if job and node else ''
  problem = Problem(
    f'the {expected}s of this process{where}',
    f'none that JAX can use ({cause[:500]})',
    '',
    f'{_ADVICE[expected]}; to train on the CPU instead, request no '
    f'{expected}s and set JAX_PLATFORMS=cpu',
  )
  raise UserError([problem])
