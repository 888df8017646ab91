"""A stored sweep says which rules of an earlier release may have biased it."""

import json

import pytest

from diloco_jax.run_dir import RunDir
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from tests.comparisons import regression


@pytest.mark.parametrize(
  ('settings', 'weight', 'has_state', 'expected'),
  [
    ({}, 0.5, False, []),
    ({}, 0.1, False, ['guard']),
    ({}, 0.5, True, ['statistics']),
    ({'sync.guards': False}, 0.1, False, []),
    ({'preset': 'data_parallel'}, 0.5, True, ['joined']),
    ({'preset': 'data_parallel', 'islands': 1}, 0.5, True, []),
    ({'preset': 'data_parallel', 'task': 'language_model'}, 0.5, False, []),
    ({'sync.revision': 9}, 0.1, True, []),
  ],
)
def test_an_earlier_rule_is_mentioned_only_where_it_can_apply(
  tmp_path, settings, weight, has_state, expected
):
  own = {
    'islands': 2,
    'sync.revision': 8,
    'task': 'tests.comparisons.regression:Task',
  }
  config = regression.config_of(own | settings)
  runs = design.runs(config, {}, {}, [0], baseline=False)
  run_dir = RunDir(tmp_path / runs[0].folder)
  run_dir.tapes.mkdir(parents=True)
  run_dir.syncer_tape.touch()
  shares = [
    {'token_share': 0.5, 'weight_share': x} for x in (weight, 1 - weight)
  ]
  run_dir.summary.write_text(json.dumps({'contributions': shares}))
  if has_state:
    run_dir.model_state.mkdir()
  said = ' '.join(earlier_runs.biased(runs, tmp_path, False))
  assert [x for x in ('joined', 'guard', 'statistics') if x in said] == expected
