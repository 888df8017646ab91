"""An island's part in the protocol: the hook, the exchange and the checkpoints.

Its inner training is in `diloco_jax.training`.
"""
