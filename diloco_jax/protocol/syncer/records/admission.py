"""How islands have entered the run."""

from collections.abc import Mapping

from diloco_jax.protocol.immutable import Record


class Admission(Record):
  """How one incarnation of an island has entered.

  Attributes:
    admitted: Whether the event log holds its admission. It hears nothing before.
    first_step: Its step count on arrival, which a checkpoint may have restored.
    begin: The first sample that it reads in its data shard.
    from_anchors: Whether it must drop its checkpoint's unmerged steps.
    seeds_state: Whether it can supply the run's initial parameters.
  """

  admitted: bool = True
  first_step: int = 0
  begin: int = 0
  from_anchors: bool = False
  seeds_state: bool = False


class Roster(Record):
  """All admissions so far. An island never gets the same incarnation twice.

  Attributes:
    incarnations: The newest incarnation of each island.
    earlier_hashes: The hashes of the settings that the run had before a resume.
    outdated: The pairs of island and incarnation that joined with such settings.
    seeder: The island that was asked for the initial parameters.
  """

  incarnations: Mapping[int, int] = {}
  earlier_hashes: frozenset[str] = frozenset()
  outdated: frozenset[tuple[int, int]] = frozenset()
  seeder: int | None = None
