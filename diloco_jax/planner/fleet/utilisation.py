"""Compute utilisation where links are slow, as in arXiv 2501.18512.

A step is a chain of the layers' forward passes, first to last, and backward
passes, last to first. A layer whose exchange is due is sent as soon as its
backward pass is done, one after the other over the one link, and its next
forward pass waits for it; with an overlap of τ, that of τ steps later. Nothing
else takes time: no noise, and no latency unless one is given.
"""

from collections.abc import Iterator
import functools

from diloco_jax.planner.fleet.settings import BITS
from diloco_jax.planner.fleet.settings import DILOCO
from diloco_jax.planner.fleet.settings import Job
from diloco_jax.planner.fleet.settings import Link
from diloco_jax.planner.fleet.settings import Method

FORWARD = 1 / 3  # of a step's computing; the backward pass is the rest
WARM_UP, MEASURED = 2, 1  # periods
STEPS_MIN = 3


def exchanges(method: Method, layers: int) -> dict[int, frozenset[int]]:
  """Layers to send after each step of a period; fragments are strided."""
  if method.together:
    return {0: frozenset(range(layers))}
  count = 1 if method.name == DILOCO else min(method.fragments, layers)
  due: dict[int, frozenset[int]] = {}
  for fragment in range(count):
    step = round(fragment * method.period / count)
    strided = frozenset(range(fragment, layers, count))
    due[step] = due.get(step, frozenset()) | strided
  return due


def _step_ends(
  job: Job, method: Method, layer_s: float, latency_s: float, steps: int
) -> Iterator[float]:
  """When each step is done."""
  period = 1 if method.together else method.period
  due = exchanges(method, job.layers)
  forward_s = job.step_s * FORWARD / job.layers
  backward_s = job.step_s * (1 - FORWARD) / job.layers
  now = link_free = 0.0
  needed: dict[int, dict[int, float]] = {}  # step -> layer -> there at
  for step in range(steps):
    arrivals = needed.pop(step, {})
    for layer in sorted(arrivals):
      # The layers before it are computed meanwhile.
      begins = now + layer * forward_s
      now += max(0.0, arrivals[layer] - begins)
    now += forward_s * job.layers
    sent = due.get(step % period, frozenset())
    for layer in sorted(sent, reverse=True):
      done = now + (job.layers - layer) * backward_s
      link_free = max(link_free, done) + layer_s
      needed.setdefault(step + 1 + method.overlap, {})[layer] = (
        link_free + latency_s
      )
    now += backward_s * job.layers
    yield now


@functools.lru_cache(maxsize=4096)
def utilisation(job: Job, method: Method, link: Link) -> float:
  """Computing time ÷ all time, of a method whose islands wait for links."""
  if not link.gbit_s and not link.latency_s:
    return 1.0
  layer_s = 0.0
  if link.gbit_s:
    bits = job.parameters * BITS[method.codec]
    layer_s = bits / job.layers / (link.gbit_s * 1e9)
  period = 1 if method.together else method.period
  steps = max(STEPS_MIN, (WARM_UP + MEASURED) * period)
  ends = list(_step_ends(job, method, layer_s, 2 * link.latency_s, steps))
  return period * job.step_s / (ends[-1] - ends[-1 - period])
