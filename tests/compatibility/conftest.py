"""Follows the upgrade step for the sweeps of earlier releases."""

import pytest

from diloco_jax.sweeps import sweep


@pytest.fixture(autouse=True)
def keeping_unverified_runs(monkeypatch):
  base = sweep._base

  def answered(*arguments):
    config = base(*arguments)
    config.checkpoint.keep_unverified = True
    return config

  monkeypatch.setattr(sweep, '_base', answered)
