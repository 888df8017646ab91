"""How fast an island trains and uploads."""

from diloco_jax.protocol.immutable import Record
from diloco_jax.protocol.syncer.records import NEVER


class Speed(Record):
  """The measurements of one island. A time of 0 is unknown.

  Only the first two are kept without `Settings.tells_progress`.

  Attributes:
    step_time_s: The moving average of the time between two step boundaries.
    call_steps: The inner steps from one boundary to the next.
    step_times: Its most recent times for one step.
    busy_s: Their median.
    interval_s: The time per step that makes its data last for the whole run.
    usual_s: The larger of those two, which is its real time per step.
    batch: Its tokens per step.
    upload_times: The durations of its most recent uploads.
    uploaded_at: When the last of them arrived.
    limit: What keeps it from the run's pace: compute, data, uplink or downlink.
      An island without a limit is a *pacer*.
    limit_since: The run's count of merges when the limit last changed.
    lasting_limit: The last limit that has held for a whole period.
  """

  step_time_s: float = 0.0
  call_steps: int = 1
  step_times: tuple[float, ...] = ()
  busy_s: float = 0.0
  interval_s: float = 0.0
  usual_s: float = 0.0
  batch: float = 0.0
  upload_times: tuple[float, ...] = ()
  uploaded_at: float = -NEVER
  limit: str = ''
  limit_since: int = 0
  lasting_limit: str = ''
