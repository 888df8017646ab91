"""A run without a syncer process waits while its disk is full."""

import contextlib
import json
import resource
from unittest import mock

import numpy as np
import pytest

import diloco_jax
from diloco_jax.host.fs import room
from diloco_jax.storage import parameters
from tests.runtimes.virtual import trial

pytestmark = pytest.mark.integration


@contextlib.contextmanager
def filling(pauses):
  """Yields a function that limits the size of files until this many pauses are over."""
  limits, slept = resource.getrlimit(resource.RLIMIT_FSIZE), []

  def sleep(seconds):
    slept.append(seconds)
    if len(slept) >= pauses:
      resource.setrlimit(resource.RLIMIT_FSIZE, limits)

  clock = mock.Mock(sleep=sleep, monotonic=lambda: sum(slept))
  try:
    with mock.patch.object(room, 'time', clock):
      yield lambda size=0: resource.setrlimit(
        resource.RLIMIT_FSIZE, (size, limits[1])
      )
  finally:
    resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def _run(runtime, workdir, on_batch=lambda count: None):
  config = trial.config(preset='diloco', **{'launch.runtime': runtime})
  return diloco_jax.run(trial.Task(config, on_batch), config, runtime, workdir)


@pytest.mark.parametrize('runtime', ['virtual', 'one_program'])
def test_it_fails_after_ten_minutes_and_can_be_repeated(runtime, tmp_path):
  with (
    pytest.raises(room.DiskFullError, match=r'10 minutes.*File too large'),
    filling(1e9) as fill,
  ):
    _run(runtime, tmp_path, lambda k: k == 100 and fill())
  assert _run(runtime, tmp_path).summary['status'] == 'ok'
  assert (
    json.loads((tmp_path / 'summary.json').read_text())['global_step'] == 64
  )


def test_a_model_waits_although_small_files_fit(tmp_path):
  params, told = {'w': np.random.default_rng(0).normal(size=1 << 16)}, []
  with filling(3) as fill, room.awaited(tmp_path, told.append):
    fill(1 << 14)
    parameters.save(tmp_path / 'model', params)
  np.testing.assert_equal(parameters.load(tmp_path / 'model', params), params)
  assert len(told) == 1
