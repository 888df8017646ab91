"""An island's time limits, which its launcher reads without importing JAX."""

LAST_SAVE_S = 120.0  # For the checkpoint that an island writes when it leaves.
