"""Runs all islands as one sharded JAX program, without a syncer."""
