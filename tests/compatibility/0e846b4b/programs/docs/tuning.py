# %% 1
import optax

import diloco_jax
from diloco_jax.methods import Method


def damped(setup, lr=0.01, outer_lr=1.0):
  inner = optax.adamw(setup.schedule(lr))
  return Method(inner, optax.sgd(outer_lr, 0.5), setup.period)


rows = diloco_jax.tune(
  config,
  'runs/paper',
  task=task,
  arms={
    'data parallelism': {'method': 'parallel_adamw'},
    'FedBuff': {'method': 'fedbuff'},
    'mine': {'method': damped},
  },
  scenarios={'equal': {}, 'slow': {'launch.unequal': '1.launch.speed=0.25'}},
  trials=16,
  seeds=(1, 2, 3),
)
# %% 2
import optuna


def objective(trial):
  config.method = 'fedbuff'
  config.method_args = {'lr': trial.suggest_float('lr', 1e-4, 1, log=True)}
  config.metrics.brief = True
  return diloco_jax.run(task, config, 'virtual').summary['eval_loss']


optuna.create_study().optimize(objective, n_trials=20, catch=RuntimeError)
