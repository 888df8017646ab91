"""The links that a run needs, and how long its recoveries take on them."""

from typing import NamedTuple

from diloco_jax.planner.estimate import Plan
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol.syncer.recovery import fetching

TCP_OVERHEAD = 1.08  # For headers and acknowledgements, at an MTU of 1,500.
# The advised links carry these multiples of their steady traffic.
ISLAND_HEADROOM = 2.0
SYNCER_HEADROOM = 1.25
DISK_BYTES_PER_S = 5e8  # An assumption, for reading the syncer's snapshot.
_SLICES = 1000  # Of the model, when the time to catch up is integrated.


class Links(NamedTuple):
  """Line rates in bits per second, in each direction."""

  island: float
  syncer: float


class Transfer(NamedTuple):
  """The duration of an event, and its payloads beyond the steady traffic."""

  seconds: float
  bytes: int


def _period_s(plan: Plan) -> float:
  assert plan.step_s is not None
  return plan.period * plan.step_s


def payload_bytes_per_s(bits_per_s: float) -> float:
  return bits_per_s / TCP_OVERHEAD / 8


def advised(plan: Plan) -> Links:
  """Returns links with room for a faster step, TCP and an island's recovery."""
  plan = plan.faster()
  steady = 8 * max(plan.upload, plan.download) / _period_s(plan)
  island = max(plan.link_bits_per_s, ISLAND_HEADROOM * steady)
  syncer = island + SYNCER_HEADROOM * (plan.islands - 1) * steady
  return Links(TCP_OVERHEAD * island, TCP_OVERHEAD * syncer)


def start(plan: Plan, links: Links) -> Transfer:
  """Returns the cost of a start at which every island downloads the model."""
  rate = payload_bytes_per_s(min(links.island, links.syncer / plan.islands))
  return Transfer(
    plan.whole_download / rate, plan.islands * plan.whole_download
  )


def rejoin(plan: Plan, links: Links) -> Transfer | None:
  """Returns the cost until a new island is up to date, or None if it never is.

  The island downloads the model, and then the differences that it has missed
  meanwhile, while it keeps up with the fragments that are current (rule 20).
  """
  period_s = _period_s(plan)
  steady = plan.download / period_s
  rate = min(
    payload_bytes_per_s(links.island),
    payload_bytes_per_s(links.syncer) - (plan.islands - 1) * steady,
  )
  if rate <= steady:
    return None
  download_s = plan.whole_download / rate
  catch_up_s = 0.0
  for k in range(_SLICES):
    current = k / _SLICES
    missed = steady * (current * download_s + catch_up_s)
    size = min(missed, plan.whole_download) / _SLICES
    catch_up_s += size / (rate - current * steady)
  if (
    download_s <= period_s
  ):  # It is at most one version behind, like its peers.
    catch_up_s = 0.0
  limit_s = max(plan.peer_state_s, payload_sizes.STATE_PERIODS * period_s)
  state = plan.peer_state if 2 * plan.peer_state / rate <= limit_s else 0
  return Transfer(
    download_s + catch_up_s + state / (rate - steady),
    round(plan.whole_download + 2 * state + catch_up_s * (rate - steady)),
  )


def syncer_restart(plan: Plan, links: Links) -> Transfer:
  """Returns the cost of fetching the model from the islands and restoring it."""
  senders = min(
    plan.islands, len(plan.fragments), plan.shards * fetching.FETCHES_MAX
  )
  rate = payload_bytes_per_s(min(links.syncer, senders * links.island))
  model = plan.syncer['parameters']
  reading_s = (model + plan.syncer['outer optimizer']) / DISK_BYTES_PER_S
  return Transfer(model / rate + reading_s, model)


def recoveries(plan: Plan, links: Links) -> dict[str, Transfer]:
  """Returns the cost of each event that ends on these links, by name."""
  costs = {
    'start': start(plan, links),
    'rejoin': rejoin(plan, links),
    'syncer_restart': syncer_restart(plan, links),
  }
  return {name: cost for name, cost in costs.items() if cost is not None}
