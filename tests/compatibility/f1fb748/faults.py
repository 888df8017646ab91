"""The fault plan of the stored run: island 1 is killed once."""

from diloco_jax.chaos import plan
from diloco_jax.chaos import real


def get_plan(islands, seed):
  del islands, seed
  return real.RunPlan((plan.Fault(at=14.0, kind=plan.CRASH_ISLAND, target=1),))
