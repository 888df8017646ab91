"""Checks and measurements on one GPU, which `.ci/gpu` runs."""
