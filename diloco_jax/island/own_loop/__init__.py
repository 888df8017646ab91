"""Makes an island of a training loop that the user has written.

`diloco_jax.connect`, which uses this package, is in `roles/connecting.py`.
"""
