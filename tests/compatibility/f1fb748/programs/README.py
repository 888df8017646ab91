# %% 2
config.task = 'my_code:make_task'  # Flax NNX, Linen or plain JAX
config.inner.optimizer = 'muon'  # or 'my_code:make_inner'
config.outer.rule = 'my_code:make_outer'  # any Optax optimizer
config.sync.merge = 'my_code:trimmed_mean'
