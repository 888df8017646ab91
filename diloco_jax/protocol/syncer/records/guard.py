"""What the guard knows about each island."""

from collections.abc import Mapping
from typing import NamedTuple

from diloco_jax.protocol.immutable import Record


class Losses(NamedTuple):
  """An island's first training loss, its moving average, and the lowest one."""

  first: float
  mean: float
  best: float


class Peak(NamedTuple):
  """A reference for an island's updates of a fragment; see `guard.references`.

  Attributes:
    norm: Its norm.
    steps: The inner steps in it.
    merges: The number of the island's own updates that have entered it. A peak
      from an earlier syncer or a peer has none, and cannot show that an island broke.
  """

  norm: float = 0.0
  steps: int = 1
  merges: int = 0


class Size(NamedTuple):
  """The last inner step of an update, and the logarithm of its norm per step."""

  step: int
  log_norm: float


class Trust(Record):
  """The guard's verdicts on one island.

  Attributes:
    offences: Its rejections for bad content since an acceptance or a reset.
    wild: Whether it is quarantined, and has not yet reset its parameters.
    surge: Its last norm, relative to the largest peak of any island.
    was_limited: Whether its last update was too large to be merged in full.
  """

  offences: int = 0
  wild: bool = False
  surge: float = 0.0
  was_limited: bool = False


class Evidence(Record):
  """What one island has shown of a lasting rise; see `guard.consensus`.

  Attributes:
    rejections: For each fragment whose last update was rejected as an outlier,
      the number of such rejections since the island's last reset.
    untried: The fragments of which no update was accepted since that reset.
    repeats: The newest rejected update of each of those fragments.
    skips_wait: Whether its quarantine ends as soon as it has reset itself.
    unknown_loss_step: Its newest reported step that had no finite loss.
    reset_losses: Its first losses after that reset, with None for an unknown one.
    trial_step: The first step of its first update after a reset.
    sizes: The sizes of each fragment's first updates after its resets, while only
      those can show that it is healthy; see `guard.steadiness`.
    is_steady: Whether they have shown that since its last reset.
  """

  rejections: Mapping[int, int] = {}
  untried: frozenset[int] = frozenset()
  repeats: Mapping[int, Peak] = {}
  skips_wait: bool = False
  unknown_loss_step: int | None = None
  reset_losses: tuple[float | None, ...] = ()
  trial_step: int | None = None
  sizes: Mapping[int, tuple[Size, ...]] = {}
  is_steady: bool = False


class Health(Record):
  """The observations from which the guard warns of an island.

  Attributes:
    losses: Its training losses, once it has reported one.
    suspicion: Its deviating contributions minus its ordinary ones.
    merged_at: The run's count of merges and its own step, at its last merge.
    refusal: The reason for its newest rejection since then.
    warned: The causes that it was named for. Each is logged once.
  """

  losses: Losses | None = None
  suspicion: int = 0
  merged_at: tuple[int, int] = (0, 0)
  refusal: str = ''
  warned: tuple[str, ...] = ()
