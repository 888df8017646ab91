"""What is simulated: a fleet of chips, a job, a method and its links."""

import dataclasses

YEAR_S = 365 * 86400.0

DATA_PARALLEL = 'data_parallel'
ELASTIC = 'data_parallel_elastic'
DILOCO = 'diloco'
STREAMING = 'streaming_diloco'
DECOUPLED = 'decoupled_diloco'
METHODS = (DATA_PARALLEL, ELASTIC, DILOCO, STREAMING, DECOUPLED)
TOGETHER = (DATA_PARALLEL, ELASTIC)

# Of a parameter on the wire; blocks of 256 share a scale of 32 bits.
BITS = {
  'f32': 32.0, 'bf16': 16.0, 'int8': 8.125, 'int4': 4.125, 'fp4_e3m0': 4.125,
  'int2': 2.125,
}  # fmt: skip


@dataclasses.dataclass(frozen=True)
class Fleet:
  """Chips in equal islands, and what happens when one is interrupted.

  An elastic island pauses, goes on without the slices that are away, and
  pauses again to take them back. Any other island stands still until it is
  complete again. The defaults of the three pauses fit published goodput, see
  experiments/studies/fleet/table1.
  """

  chips: int = 1_200_000
  islands: int = 8  # M
  slice_chips: int = 256  # leave and return together
  chip_mtbi_s: float = YEAR_S  # mean time between interruptions of one chip
  elastic: bool = True  # the islands; data-parallel jobs are told by name
  reconfigure_s: float = 18.0  # pause of an elastic island, either way
  rejoin_within_s: float = 60.0  # a slice that is back waits at most so long
  away_s: float = 600.0  # mean time until an interrupted slice is back
  restart_s: float = 77.0  # mean outage of an island that is not elastic
  # Exponentiated Weibull, of both times: P(X < x) = (1 - exp(-(x/s)^k))^a.
  recovery_k: float = 1.0
  recovery_a: float = 2.0
  speeds: tuple[float, ...] = ()  # of each island; 1 where not given
  step_cv: float = 0.0  # standard deviation / mean of an island's step time

  def speed(self, island: int) -> float:
    return self.speeds[island] if island < len(self.speeds) else 1.0


@dataclasses.dataclass(frozen=True)
class Job:
  """The model that is trained."""

  parameters: float = 1e10
  layers: int = 48
  step_s: float = 1.0  # an inner step, computing only
  keep_every_s: float = 0.0  # work since then is lost; 0: the step in flight


@dataclasses.dataclass(frozen=True)
class Method:
  """How islands exchange. Data-parallel jobs use `codec` only."""

  name: str = DECOUPLED
  period: int = 24  # H, inner steps between merges of one fragment
  fragments: int = 24  # P
  overlap: int = 2  # τ, inner steps between capture and adoption
  quorum: int = 1  # K; lock step waits for all
  codec: str = 'bf16'

  @property
  def together(self) -> bool:
    """The whole fleet is one island: a data-parallel job."""
    return self.name in TOGETHER

  @property
  def lock_step(self) -> bool:
    """Islands wait for each other at each exchange."""
    return self.name in (DILOCO, STREAMING)

  @property
  def round_steps(self) -> int:
    """Inner steps between two exchanges."""
    return 1 if self.together else max(1, self.period // self.fragments)


@dataclasses.dataclass(frozen=True)
class Link:
  """Between each island and the others, or the syncer."""

  gbit_s: float = 0.0  # each way; 0: any
  latency_s: float = 0.0  # one way
  # GB/s of contributions that the syncer merges, for each island: it has as
  # many shards as there are islands.
  merge_gb_s: float = 10.0
  cut_s: float = 0.0  # one island is cut off for so long, once, half-way


ANY_LINK = Link()
# The methods as their papers have them.
PAPERS = {
  DATA_PARALLEL: Method(DATA_PARALLEL, 1, 1, 0, 1),
  ELASTIC: Method(ELASTIC, 1, 1, 0, 1),
  DILOCO: Method(DILOCO, 500, 1, 0, 0),
  STREAMING: Method(STREAMING, 24, 8, 2, 0),
  DECOUPLED: Method(),
}
