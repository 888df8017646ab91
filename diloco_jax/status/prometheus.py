"""The newest figures of a run in Prometheus' text format, version 0.0.4."""

from collections.abc import Callable, Iterable
import functools
import types
from typing import Any, NamedTuple

import prometheus_client

Row = dict[str, Any]

MIME = 'text/plain; version=0.0.4; charset=utf-8'
PREFIX = 'diloco'


class Metric(NamedTuple):
  """One figure, or one of each island."""

  name: str
  kind: str  # gauge, or counter: it only grows
  source: str  # key of what the board tells
  says: str


OF_RUN = (Metric('global_step', 'gauge', 'global_step', 'Global steps done.'),)
_REBUILDING = Metric(
  'summary_rebuilding',
  'gauge',
  'behind',
  '1 while totals are left out because their cache is being rebuilt.',
)
OF_FIGURES = (
  Metric('merges_total', 'counter', 'merges', 'Merges.'),
  Metric('inner_steps_total', 'counter', 'inner_steps_total',
         'Inner steps of all islands.'),
  Metric('tokens_trained_total', 'counter', 'tokens_trained',
         'Tokens that islands trained on.'),
  Metric('tokens_merged_total', 'counter', 'tokens_merged',
         'Tokens in merged contributions.'),
  Metric('received_bytes_total', 'counter', 'bytes_up',
         'Bytes from islands to the syncer.'),
  Metric('sent_bytes_total', 'counter', 'bytes_down',
         'Bytes from the syncer to islands.'),
  Metric('faults_total', 'counter', 'faults',
         'Detected crashes, stalls and network partitions.'),
  Metric('goodput_ratio', 'gauge', 'goodput',
         "Fraction of the islands' time that went into training steps."),
  Metric('eval_loss', 'gauge', 'eval_loss', 'Held-out loss, nats per token.'),
)  # fmt: skip
_OUTCOME = Metric(
  'outcome',
  'gauge',
  'outcome',
  '0 if complete, 1 while running, 2 after Ctrl-C, 3 after SIGTERM, 4 if failed.',
)
_OF_HEALTH = (
  Metric('running', 'gauge', 'running', '1 until the run ends or is stopped.'),
  Metric('islands_configured', 'gauge', 'islands', 'The islands that should train.'),
  Metric('loss_spikes_total', 'counter', 'spikes', 'Detected loss spikes.'),
  Metric('loss_is_high', 'gauge', 'is_high', '1 while a loss spike lasts.'),
  Metric('checkpoint_age_seconds', 'gauge', 'checkpoint_age_s',
         'Age of the newest checkpoint, in the bucket if the run has one.'),
  Metric('upload_age_seconds', 'gauge', 'upload_age_s',
         'Age of the newest state of the run in its bucket.'),
  Metric('checkpoint_bytes', 'gauge', 'checkpoint_size',
         'Size of one checkpoint of all participants on this disk.'),
  Metric('disk_free_bytes', 'gauge', 'disk_free',
         "Free space on the run directory's disk."),
)  # fmt: skip
OF_ISLAND = (
  Metric('island_up', 'gauge', 'up', '1 while the island holds a lease.'),
  Metric('island_step', 'gauge', 'step', 'Inner steps of the island.'),
  Metric('island_loss', 'gauge', 'loss', 'Training loss, nats per token.'),
  Metric('island_tokens_per_second', 'gauge', 'tokens_per_s', 'Throughput, which virtual time simulates.'),
  Metric('island_mfu_ratio', 'gauge', 'mfu', 'Model FLOPs utilization.'),
  Metric('island_anchor_age_seconds', 'gauge', 'anchors_age_s',
         'Time since a fragment was last adopted.'),
)  # fmt: skip
OF_REASON = (
  Metric('refusals_total', 'counter', 'refusals',
         'Contributions refused, by reason.'),
  Metric('rounds_closed_total', 'counter', 'rounds_closed',
         'Rounds closed, by reason.'),
)  # fmt: skip


def _family(
  metric: Metric,
  samples: Iterable[tuple[dict[str, object], float | None]],
  counter: Callable[[str, float], float] | None = None,
) -> list[prometheus_client.Metric]:
  """Returns a metric with its samples of (labels, value), unless none is known."""
  name = f'{PREFIX}_{metric.name}'
  family = prometheus_client.Metric(
    name.removesuffix('_total'), metric.says, metric.kind
  )
  for labels, value in samples:
    if value is not None:
      if counter and metric.kind == 'counter':
        series = ''.join(f'{{{k}="{x}"}}' for k, x in labels.items())
        value = counter(name + series, value)
      family.add_sample(name, {k: str(x) for k, x in labels.items()}, value)
  return [family] if family.samples else []


def _text(families: list[prometheus_client.Metric]) -> str:
  collector = types.SimpleNamespace(collect=lambda: families)
  return prometheus_client.generate_latest(collector).decode()


def text(
  told: Row,
  health: Row | None = None,
  counter: Callable[[str, float], float] | None = None,
) -> str:
  """The exposition of what `Board.latest` and `Board.health` tell.

  `told` is empty while a run starts. `counter` is `Scrapes.counter`.
  """
  health = health or {}
  family = functools.partial(_family, counter=counter)
  families = family(
    _OUTCOME, [({'run': health.get('run')}, health.get('outcome'))]
  )
  for metric in _OF_HEALTH:
    families += family(metric, [({}, health.get(metric.source))])
  if not told:
    return _text(families)
  for metrics, values in (
    (OF_RUN, told['run']),
    (OF_FIGURES, told['figures']),
  ):
    for metric in metrics:
      families += family(metric, [({}, values[metric.source])])
  families += _family(_REBUILDING, [({}, int(told.get('behind', False)))])
  for metric in OF_REASON:
    counts = told['figures'][metric.source]
    families += family(
      metric, [({'reason': key}, x) for key, x in counts.items()]
    )
  for metric in OF_ISLAND:
    families += _family(
      metric,
      [({'island': x['island']}, x[metric.source])
       for x in told['islands']],
    )  # fmt: skip
  return _text(families)
