# %% 1
import diloco_jax
import optax


def make(setup, lr=0.01, power=0.5):
  def update(updates, state, params=None, *, contributions, **extra):
    factor = (1.0 + contributions.staleness.max()) ** -power
    return optax.tree.scale(-factor, updates), state

  return diloco_jax.methods.Method(
    inner=optax.adam(setup.schedule(lr)),
    outer=optax.GradientTransformationExtraArgs(lambda params: (), update),
    period=setup.period,
    preset='async_diloco',
  )
