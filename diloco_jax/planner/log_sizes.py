"""Estimates the disk space that the logs of a whole run take."""

from diloco_jax.config.schema import RunConfig

# These are rounded up from the logs of the built-in language model.
_ROW_BYTES = 450
_TENSORBOARD_ROW_BYTES = 300
_DECISION_BYTES = 100  # Of one island in one merge, with the round's lines.
_MERGE_BYTES = 700
_EVENT_BYTES = 5000  # Of one step of an island, in its log or in the syncer's.
_COMPRESSION = 4


def total(run: RunConfig, parameters: int, step_s: float | None) -> int:
  """Returns the bytes of all participants' metrics and event logs.

  Args:
    run: The configuration.
    parameters: The number of parameters that are exchanged.
    step_s: The time of a step, if known. A syncer logs a row every second.
  """
  metrics = run.metrics
  islands = run.island_count
  island_rows = islands / 10 if metrics.brief else islands
  rows = run.steps * (island_rows + run.sync.shards * (step_s or 1.0))
  size = rows * (_ROW_BYTES + metrics.tensorboard * _TENSORBOARD_ROW_BYTES)
  periods = run.steps / run.sync.period
  decisions = (
    periods * run.sync.fragments * (_MERGE_BYTES + islands * _DECISION_BYTES)
  )
  has_events = not (run.is_one_program or metrics.brief)
  events = 2.0 * run.steps * islands * _EVENT_BYTES if has_events else 0.0
  if metrics.tape_segment_mb:
    decisions /= _COMPRESSION
    each_mb = metrics.tape_segment_mb + metrics.tape_replay_mb / _COMPRESSION
    events = min(events, (islands + run.sync.shards) * each_mb * 1e6)
  payloads = metrics.tape_payloads * periods * islands * 4 * parameters
  return round(size + decisions + events + payloads)
