# %% 1
from diloco_jax.chaos import plan
from diloco_jax.chaos import real


def get_plan(islands, seed):
  faults = (
    plan.Fault(at=30.0, kind=plan.CRASH_ISLAND, target=1),
    plan.Fault(at=60.0, kind=plan.PARTITION, target=2, lasts=20.0),
    plan.Fault(at=90.0, kind=plan.CRASH_SYNCER, target=plan.SYNCER),
  )
  return real.RunPlan(faults, real.Criteria(live=0.8))
