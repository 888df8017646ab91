"""Prepares and checks a run's training and held-out data."""
