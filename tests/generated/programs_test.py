"""Generated programs have their properties, and behave as in the last release."""

import collections

import pytest

from tests.generated import differences
from tests.generated import programs
from tests.generated import properties
from tests.generated import record
from tests.generated import running

RELEASE = 'fb0ec495'
SEEDS = 1000
SEEDS_IN_CI = 60
# A corrupt batch at the start of a branch, and on the only remaining island.
REGRESSIONS = (299, 399, 690)


def _row(seed):
  is_in_ci = seed < SEEDS_IN_CI or seed in REGRESSIONS
  marks = [] if is_in_ci else [pytest.mark.extended]
  if not programs.uses_real_time(programs.draw(seed)):
    marks.append(pytest.mark.untimed)
  return pytest.param(seed, marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize('seed', [_row(x) for x in range(SEEDS)])
def test_program(seed, tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  program = programs.draw(seed)
  results = running.run(program)
  if seed % 50 == 49:
    running.free_memory()
  assert not properties.violations(program, results), program
  if seed < record.SEEDS:
    old = record.stored(RELEASE)[seed]
    found = differences.unexplained(program, old, results)
    if found and not programs.uses_real_time(program):
      # The recorded run may have rounded differently, which codecs amplify.
      print('It differs from the recorded run:', found)
      old = record.repeated(RELEASE, seed)
      found = differences.unexplained(program, old, results)
    assert not found, program


def test_the_recorded_results_belong_to_todays_programs():
  recorded = {k: x['program'] for k, x in record.stored(RELEASE).items()}
  drawn = {k: programs.digest(programs.draw(k)) for k in range(record.SEEDS)}
  assert recorded == drawn, f'run python -m tests.generated.record {RELEASE}'


def test_the_properties_find_the_regressions_of_the_release():
  stored = record.stored(RELEASE).values()
  found = {name for x in stored for name in x['violates']}
  assert found >= {
    'one_corrupt_batch_does_not_ruin_a_guarded_run',
    'the_loaded_model_is_as_good_as_the_trained_one',
    'a_later_stage_keeps_the_model_or_says_so',
  }


def test_most_programs_train_and_some_are_refused():
  stored = record.stored(RELEASE).values()
  statuses = collections.Counter(x['stages'][-1]['status'] for x in stored)
  assert statuses['ok'] > 0.8 * record.SEEDS
  assert statuses['refused'] > 0.02 * record.SEEDS
