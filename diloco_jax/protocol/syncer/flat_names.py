"""Keeps the flat field names of version 0.6.0 working on the syncer's state.

`island.credits` stands for `island.pace.credits`, also in a constructor and in
`_replace`. The type checker does not know these names, so the rules cannot use them.
"""

import operator
import typing

from diloco_jax.protocol.immutable import Record

# The fields of that version, in the order of its positional arguments.
_RELEASED = {
  'Island': """
    id incarnation nonce peer status entry since lease_until state state_since
    reported_at seq step tokens baseline step_time_s call_steps credits
    versions sent slot captured_slot opened_slot starts started_at
    participating offences wild trained lost lost_steps merged loss admitted
    seeds_state begin first_step offered_at from_anchors carried healthy
    has_inner_state donors donor_asked_at is_relayed repeats stepped_at
    answer_s dispatched draining closing lost_at step_times usual_s batch
    upload_times uploaded_at adopted_at limit limit_since lasting_limit
    paced_step losses suspicion merged_at refusal warned surge was_limited
    busy_s interval_s downlink rejected makes_start state_size has_old_state
    skips_moments delayed_since
  """,
  'SyncerState': """
    settings incarnation config_json has_task ledger now phase recovering
    snapshots snapshot_at snapshot_merges snapshot_saving snapshot_s started
    first_ready_at fragments islands incarnations past rounds next_round
    next_slot retries unpaid slots_done steps_done merges merged_token_params
    estimates refusals closes warned_pace seeder seeds to_drain unresponsive
    is_hurried end_reason ends_at exported params_digest returned empties
    steps_made opened_at warned_quorum step_offset earlier_hashes outdated
    uploads progress guards_upgraded dividing steps_left awaited
    ended_elsewhere revoked forgotten_token_params upgraded_to
  """,
}


class WithFlatNames(Record):
  """A record that also offers the released fields of the records in it."""

  if typing.TYPE_CHECKING:
    _released: typing.ClassVar[list[str]]
    _homes: typing.ClassVar[dict[str, str]]

  def __init_subclass__(cls) -> None:
    super().__init_subclass__()
    cls._released = _RELEASED.get(cls.__name__, '').split()
    cls._homes = {
      name: home
      for home, record in cls._defaults.items()
      if isinstance(record, Record)
      for name in record._names
      if name in cls._released
    }
    for name, home in cls._homes.items():
      setattr(cls, name, property(operator.attrgetter(f'{home}.{name}')))

  def __init__(self, *args: object, **fields: object) -> None:
    given = dict(**dict(zip(self._released, args, strict=False)), **fields)
    values = self._defaults | given
    self._nest(values)
    super().__init__(**values)

  def _nest(self, values: dict[str, object]) -> None:
    for name in values.keys() & self._homes.keys():
      home = self._homes[name]
      record = typing.cast(Record, values[home])
      values[home] = record._replace(**{name: values.pop(name)})
