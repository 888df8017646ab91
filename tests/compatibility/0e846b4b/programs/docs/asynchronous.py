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
# %% 2
>>> make(diloco_jax.methods.Setup(period=8)).period
8
>>> config = diloco_jax.config.default_config()
>>> config.islands, config.steps, config.sync.period = 2, 24, 4
>>> config.model.width, config.metrics.final_eval_tokens = 16, 1024
>>> config.launch.unequal = '1.launch.speed=0.25'
>>> result = diloco_jax.run(diloco_jax.make_task, config, 'virtual', method=make)
>>> [x['staleness_max'] for x in result.summary['contributions']]
[1, 4]
