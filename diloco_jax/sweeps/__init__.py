"""Sweeps: many runs in virtual time, beside a data-parallel baseline.

The function `diloco_jax.sweep` and the subcommand are in `sweep`.
"""
