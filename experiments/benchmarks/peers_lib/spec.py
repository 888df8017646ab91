"""What one trial runs. Every process of the trial reads it from a file."""

import dataclasses
import json
import pathlib
from typing import Self

DILOCO_JAX, TORCHFT, DDP = SYSTEMS = ('diloco_jax', 'torchft', 'ddp')
# The codec of each system's compressed trial. That of torchft needs CUDA.
CODECS = {DILOCO_JAX: 'int4', DDP: 'fp16'}
DEFAULT, SHORTEST = TIMEOUTS = ('default', 'shortest')

LAYERS = 8  # Each layer is one fragment.
BATCH = 8
PERIOD = 24
OVERLAP = 2
CYCLE = PERIOD // LAYERS  # Steps from one fragment's sync to the next one's.
INNER_LR = 1e-4
WEIGHT_DECAY = 0.01
OUTER_LR = 0.7
OUTER_MOMENTUM = 0.9

# A trial has its own network namespace, so the ports are always free.
HOST = '127.0.0.1'
PORT = 29400
SUBNET = '10.0.0'  # Of shaped links.


@dataclasses.dataclass(frozen=True)
class Size:
  """A model and the length of its measurement.

  Attributes:
    width: The width of each of the square layers.
    step_s: The step time of the bare loop.
    block: The steps in one sample of the step time; a multiple of `CYCLE`.
    blocks: The samples of the step time, with and without synchronization.
    workers: The number of workers.
    link_mbps: The rate of each worker's link, or 0 for loopback.
  """

  width: int
  step_s: float
  block: int
  blocks: int
  workers: int = 2
  link_mbps: int = 0

  @property
  def parameters(self) -> int:
    return LAYERS * (self.width + 1) * self.width


SIZES = {
  '1M': Size(width=352, step_s=0.1, block=6, blocks=8),
  '30M': Size(width=1936, step_s=0.4, block=3, blocks=8),
  '8M, shaped': Size(
    width=1000, step_s=0.4, block=3, blocks=8, workers=4, link_mbps=100
  ),
}


@dataclasses.dataclass(frozen=True)
class Spec:
  """One system at one size with one choice of timeouts.

  Attributes:
    system: One of `SYSTEMS`.
    size: A key of `SIZES`.
    timeouts: The settings that differ from the system's defaults, in seconds.
    kills: How often a worker is killed.
    patience_s: How long the trial waits for progress before it gives up.
    torch_env: The virtual environment that has PyTorch and torchft.
    folder: Where the trial's processes write.
    codec: The system's entry in `CODECS`, or '' for float32.
  """

  system: str
  size: str
  timeouts: dict[str, float]
  kills: int
  patience_s: float
  torch_env: str
  folder: str
  codec: str = ''

  @property
  def shape(self) -> Size:
    return SIZES[self.size]

  def host(self, worker: int | None = None) -> str:
    """Returns the address of a worker, or else that of the coordinator."""
    if not self.shape.link_mbps:
      return HOST
    return f'{SUBNET}.{1 if worker is None else 10 + worker}'

  def path(self, name: str) -> pathlib.Path:
    return pathlib.Path(self.folder, name)

  def save(self) -> None:
    self.path('spec.json').write_text(json.dumps(dataclasses.asdict(self)))

  @classmethod
  def load(cls, folder: str) -> Self:
    return cls(**json.loads(pathlib.Path(folder, 'spec.json').read_text()))
