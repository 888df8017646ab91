"""The jobs of each part."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from diloco_jax.telemetry.jsonl import Row
from experiments.benchmarks.gpu import trials


class Job(NamedTuple):
  """A module of this folder, with the size of its model and further arguments.

  Attributes:
    is_alone: Whether it runs by itself, with the memory settings that users have.
    seconds: The expected time for which it has an H200 to itself.
  """

  module: str
  size: str
  arguments: tuple[str, ...] = ()
  is_alone: bool = False
  seconds: float = 15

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
    Job('checks', '', ('quickstart',), is_alone=True, seconds=80),
    Job('checks', '', ('notebook',), is_alone=True, seconds=70),
    *(Job('checks', '', (x,)) for x in _CHECKS),
  ],
  'recipe': [
    Job('recipe', '20m', (x,), is_alone=True, seconds=190)
    for x in ('islands', 'parallel_muon')
  ],
  'steps': [
    *(Job('step', size, ('fp8',)) for size in ('178m', '1b')),
    *(
      Job(module, size, (variant,))
      for size in ('17m', '178m', '1b')
      for variant in ('adamw', 'muon', 'documents')
      for module in ('step', 'torch_step')
    ),
    Job('fp8_loss', '1b', seconds=150),
  ],
  'islands': [
    Job('island', '178m', is_alone=True, seconds=160),
    Job('island', '1b', is_alone=True, seconds=330),
  ],
  'virtual': [
    *(
      Job('sweep', '17m', (jobs,), is_alone=True, seconds=130)
      for jobs in ('1', '3')
    ),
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


def part_of(job: Job) -> str:
  return next(part for part, jobs in PARTS.items() if job in jobs)


def named(names: Sequence[str]) -> list[Job]:
  """Returns the jobs that have one of these names, or whose part has."""
  return [
    job
    for part, jobs in PARTS.items()
    for job in jobs
    if part in names or job.name in names
  ]


def study(rows: Iterable[Row], size: str = '17m') -> list[Job]:
  return [Job(STUDY, size, x.words) for x in trials.pending(rows)]
