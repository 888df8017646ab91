"""What every runtime needs to turn a configuration into a run.

`assembly` builds the task and the trainer, `method` the exchange, and `corpus` the
data. `saved_models` and `directory` read and write what a run keeps, and `loading` is
`diloco_jax.load`.
"""
