"""A sweep finds the runs of an earlier release, and says if their rules differed."""

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import serialization
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from tests.comparisons import regression
from tests.migrations import earlier


def _plan(settings):
  config = regression.config_of(settings)
  return design.runs(config, {}, {}, range(2), baseline=False)


def _store(run, folder, revision, settings):
  folder.mkdir()
  stored = earlier.loaded(config_lib.resolve(run.config), revision, settings)
  serialization.save(stored, folder)


@pytest.mark.parametrize(
  ('asked', 'revision', 'stored'),
  [
    ({}, 9, {}),
    ({}, 8, {'data.reader': 3}),
    ({}, 1, {'sync.tensors': 'legacy', 'data.skip_unusable': True}),
    ({'method': 'decoupled_diloco'}, 7, {'sync.pace': 'majority'}),
  ],
)
def test_a_stored_run_is_kept_and_a_new_one_has_todays_settings(
  tmp_path, asked, revision, stored
):
  planned = _plan(asked)
  today = config_lib.resolve(planned[1].config)
  _store(planned[0], tmp_path / 'stored', revision, stored)
  done, missing = runs = earlier_runs.continued(planned, tmp_path)
  assert (done.folder, missing.folder) == ('stored', planned[1].folder)
  assert config_lib.resolve(missing.config) == today
  said = list(earlier_runs.warnings(runs, tmp_path))
  assert len(said) == 1
  assert not list(earlier_runs.warnings([missing], tmp_path))


@pytest.mark.parametrize(('revision', 'is_kept'), [(7, True), (8, False)])
def test_a_trace_had_fewer_indices_in_version_0_8(tmp_path, revision, is_kept):
  trace, root = tmp_path / 'pool.csv', tmp_path / 'runs'
  events = (
    '0,add,a',
    '0,add,b',
    '5,remove,b',
    '6,add,c',
    '7,remove,c',
    '9,add,b',
  )
  trace.write_text('\n'.join(['seconds,event,machine', *events]))
  root.mkdir()
  planned = _plan({'chaos': str(trace), 'islands': 2})
  assert config_lib.resolve(planned[0].config).sync.islands_max == 3
  _store(planned[0], root / 'stored', revision, {'sync.islands_max': 2})
  assert (
    earlier_runs.continued(planned, root)[0].folder == 'stored'
  ) == is_kept


@pytest.mark.parametrize(
  ('asked', 'revision', 'stored'),
  [
    ({'sync.pace': 'quorum'}, 7, {'sync.pace': 'majority'}),
    ({'method': 'decoupled_diloco'}, 8, {'sync.pace': 'majority'}),
    ({'inner.lr': 0.03}, 1, {'inner.lr': 0.012}),
  ],
)
def test_a_run_with_other_settings_is_not_taken(
  tmp_path, asked, revision, stored
):
  planned = _plan(asked)
  _store(planned[0], tmp_path / 'stored', revision, stored)
  assert earlier_runs.continued(planned, tmp_path)[0].folder != 'stored'
