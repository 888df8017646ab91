"""The processes of a run: islands, the syncer and the evaluator.

`diloco_jax.connect`, which makes an island of your own loop, is in `connecting`.
"""
