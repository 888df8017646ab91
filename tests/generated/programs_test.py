"""Generated programs have their properties, and behave as in the last release."""

import collections
import math

import pytest

from tests import releases
from tests.generated import differences
from tests.generated import programs
from tests.generated import properties
from tests.generated import record
from tests.generated import running
from tests.generated import tasks

RELEASE = programs.RELEASE
LOSSES = ('loss', 'trained_loss')
SEEDS = 1000
SEEDS_IN_CI = 30
# A corrupt batch at the start of a branch, and on the only remaining island.
REGRESSIONS = (299, 399, 690)
# The estimate of the model state forgot a rare class, and cut a heavy tail short.
REGRESSIONS += (230, 369)
# A slow island was warned of a loss that it no longer had.
REGRESSIONS += (420,)
# A rise of a noisy loss was taken for rare rows.
REGRESSIONS += (44,)
# After a skipped step, a restart moved the schedule of the task's optimizer.
REGRESSIONS += (517,)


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
  needs_history = program['stages'][0].get('by_release')
  if needs_history and not releases.is_in_history(RELEASE):
    pytest.skip(f'this needs commit {RELEASE}; run git fetch --unshallow')
  results = running.run(program)
  if seed % 50 == 49:
    running.free_memory()
  assert not properties.violations(program, results), program
  if seed < record.SEEDS:
    old = record.stored(RELEASE)[seed]
    found = differences.unexplained(program, old, results)
    if found and all(map(programs.is_reproducible, program['stages'])):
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
    'the_guards_cost_nothing_on_healthy_data',
    'the_model_state_is_as_good_as_an_islands_own',
  }


def test_no_intended_difference_excuses_a_far_worse_loss():
  excused = {}
  for seed, old in record.stored(RELEASE).items():
    for k, stage in enumerate(old['stages']):
      if not all(stage.get(x, math.inf) < math.inf for x in LOSSES):
        break
      if stage['trained_loss'] >= 10 * tasks.UNTRAINED_LOSS:
        break  # Diverged runs are not compared.
      worse = [*old['stages'][:k], stage | {x: 20 * stage[x] for x in LOSSES}]
      excused[seed, k] = not differences.unexplained(
        programs.draw(seed), old, worse
      )
  assert len(excused) > 0.8 * record.SEEDS
  assert not [x for x, is_excused in excused.items() if is_excused]


def test_most_programs_train_and_some_are_refused():
  stored = record.stored(RELEASE).values()
  statuses = collections.Counter(x['stages'][-1]['status'] for x in stored)
  assert statuses['ok'] > 0.8 * record.SEEDS
  assert statuses['refused'] > 0.02 * record.SEEDS
