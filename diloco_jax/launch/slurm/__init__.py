"""Runs the syncer and each island as jobs of a Slurm cluster."""
