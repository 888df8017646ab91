# %% 1
import diloco_jax
from diloco_jax.config.builtin import pretrain_tiny
import optax


def damped(setup, lr=0.01):
  def update(updates, state, params=None, *, contributions, **extra):
    factor = (1.0 + contributions.staleness.max()) ** -0.5
    return optax.tree.scale(-factor, updates), state

  outer = optax.GradientTransformationExtraArgs(lambda params: (), update)
  return diloco_jax.methods.METHODS['fedbuff'](setup, lr)._replace(outer=outer)


config = pretrain_tiny.get_config()
config.steps = 240
config.launch.unequal = '1.launch.speed=0.25'  # Island 1 is slow.
arms = {
  'damped': {'method': damped},
  'FedBuff': {'method': 'fedbuff'},
  'data parallelism': {'method': 'parallel_adamw'},
}
diloco_jax.sweep(config, 'runs/mine', arms=arms, baseline=False)
