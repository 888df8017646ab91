# %% 1
import diloco_jax
from diloco_jax.config.builtin import pretrain_tiny
import optax


def damped(setup, lr=0.01):
  def update(updates, state, params=None, *, contributions, **extra):
    factor = (1.0 + contributions.staleness.max()) ** -0.5
    return optax.tree.scale(-factor, updates), state

  return diloco_jax.methods.Method(
    inner=optax.adamw(setup.schedule(lr)),
    outer=optax.GradientTransformationExtraArgs(lambda params: (), update),
    period=setup.period,
    preset='async_diloco',  # Each merge has one island.
  )


config = pretrain_tiny.get_config()
config.steps = 240
config.launch.unequal = '1.launch.speed=0.25'  # Island 1 is slow.
arms = {
  'damped': {'method': damped},
  'Decoupled MuLoCo': {'method': 'decoupled_muloco'},
  'data parallelism': {'method': 'parallel_muon'},
}
diloco_jax.sweep(config, 'runs/mine', arms=arms, baseline=False)
