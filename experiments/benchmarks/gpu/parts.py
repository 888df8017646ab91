"""The jobs of each part."""

from collections.abc import Iterable
from typing import NamedTuple

from diloco_jax.telemetry.jsonl import Row
from experiments.benchmarks.gpu import trials


class Job(NamedTuple):
  """A module of this folder, with the size of its model and further arguments.

  Attributes:
    is_alone: Whether it runs by itself, with the memory settings that users have.
  """

  module: str
  size: str
  arguments: tuple[str, ...] = ()
  is_alone: bool = False

  @property
  def name(self) -> str:
    return '-'.join(filter(None, (self.module, self.size, *self.arguments)))


_CHECKS = (
  'accelerator_tests',
  'model_commands',
  'threads',
  'virtual',
  'one_program',
  'experts',
  'masked_language_model',
  'image_classification',
)
PARTS = {
  'checks': [
    Job('checks', '', ('quickstart',), is_alone=True),
    Job('checks', '', ('notebook',), is_alone=True),
    *(Job('checks', '', (x,)) for x in _CHECKS),
  ],
  'steps': [
    Job(module, size, (variant,))
    for size in ('17m', '178m', '1b')
    for variant in ('adamw', 'muon', 'documents')
    for module in ('step', 'torch_step')
  ],
  'islands': [Job('island', x, is_alone=True) for x in ('178m', '1b')],
  'virtual': [
    Job('virtual', '17m', ('virtual', 'decoupled_muloco')),
    Job('virtual', '17m', ('virtual', 'fedasync')),
    Job('virtual', '17m', ('virtual', 'parallel_adamw')),
    # One program cannot run an asynchronous method such as FedAsync.
    Job('virtual', '17m', ('one_program', 'decoupled_muloco')),
    Job('virtual', '17m', ('one_program', 'parallel_adamw')),
  ],
}
STUDY = 'study'  # Its jobs follow from the rows; see `trials.py`.
STUDY_JOBS_AT_ONCE = 6


def study(rows: Iterable[Row], size: str = '17m') -> list[Job]:
  return [Job(STUDY, size, x.words) for x in trials.pending(rows)]
