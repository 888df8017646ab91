"""The parameters, data and timed loop that the workers of all systems share."""

from collections.abc import Callable
import json
import pathlib
import statistics
import time

import numpy as np

from experiments.benchmarks.peers_lib import spec as spec_lib

# Takes one training step, of which the given number of seconds is a wait.
Step = Callable[[float], None]
CALIBRATION_STEPS = 7


def initial_layers(width: int) -> list[dict[str, np.ndarray]]:
  """Returns the same weights and biases in every process."""
  rng = np.random.default_rng(0)
  layers = []
  for _ in range(spec_lib.LAYERS):
    weight = rng.random((width, width), np.float32)
    weight -= 0.5
    weight *= (12 / width) ** 0.5
    layers.append({'weight': weight, 'bias': np.zeros(width, np.float32)})
  return layers


def _sent_bytes() -> int:
  """Returns the bytes that all processes of this trial have sent so far."""
  total = 0
  for line in pathlib.Path('/proc/1/net/dev').read_text().splitlines()[2:]:
    name, _, counters = line.partition(':')
    received, sent = map(int, counters.split()[::8])
    # A port of the switch receives what its worker sends.
    total += received if 'port' in name else sent
  return total


class Worker:
  """One process's data and its log of events, which the trial follows."""

  def __init__(self, spec: spec_lib.Spec, index: int):
    self.spec = spec
    self.index = index
    self.is_restart = self._wait_file.exists()
    self._rng = np.random.default_rng()
    self._log = spec.path(f'events_{index}.jsonl').open('a', buffering=1)
    self.log('imported')

  @property
  def _wait_file(self) -> pathlib.Path:
    return self.spec.path(f'wait_{self.index}')

  def log(self, kind: str, **fields: float) -> None:
    line = {
      'kind': kind,
      't': time.monotonic(),
      'cpu_s': time.process_time(),
      **fields,
    }
    self._log.write(json.dumps(line) + '\n')

  def batch(self) -> np.ndarray:
    """Returns inputs and targets, float32[2, BATCH, width]."""
    shape = (2, spec_lib.BATCH, self.spec.shape.width)
    return self._rng.standard_normal(shape, np.float32)

  def measure_bare_loop(self, step: Step) -> None:
    """Finds the wait that gives the step time, and times the bare loop.

    A restarted worker does neither, and uses its predecessor's wait.
    """
    if self.is_restart:
      return
    shape = self.spec.shape
    trial_wait_s = shape.step_s / 4
    compute_s = []
    for _ in range(CALIBRATION_STEPS):
      began = time.monotonic()
      step(trial_wait_s)
      compute_s.append(time.monotonic() - began - trial_wait_s)
    wait_s = max(0.0, shape.step_s - statistics.median(compute_s[2:]))
    self._wait_file.write_text(repr(wait_s))
    self.log('calibrated', wait_s=wait_s)
    for _ in range(shape.block * shape.blocks + 1):
      step(wait_s)
      self.log('bare', bytes=_sent_bytes())

  def train(self, step: Step) -> None:
    """Takes steps until the process is killed."""
    wait_s = float(self._wait_file.read_text())
    self.log('ready')
    while True:
      step(wait_s)
      self.log('step', bytes=_sent_bytes())
