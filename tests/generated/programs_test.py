"""Generated programs have their properties, and behave as in the last release."""

import pytest

from tests import releases
from tests.generated import differences
from tests.generated import programs
from tests.generated import properties
from tests.generated import record
from tests.generated import running

RELEASE = releases.PREVIOUS


def _row(seed):
  is_in_ci = seed in programs.IN_CI and seed not in programs.LONG
  marks = [] if is_in_ci else [pytest.mark.extended]
  if not programs.uses_real_time(programs.draw(seed)):
    marks.append(pytest.mark.untimed)
  return pytest.param(seed, marks=marks)


def _require_history():
  if not releases.is_in_history(RELEASE):
    pytest.skip(f'this needs commit {RELEASE}; run git fetch --unshallow')


@pytest.mark.slow
@pytest.mark.parametrize(
  'seed', [_row(x) for x in (*programs.IN_CI, *programs.EXTENDED)]
)
def test_program(seed):
  program = programs.draw(seed)
  if seed not in programs.IN_CI or program['stages'][0].get('by_release'):
    _require_history()
  results = running.run_apart(program)
  assert not differences.unexplained(seed, results), program
  violated = properties.violations(program, results)
  if violated and seed not in programs.IN_CI:
    # In real time, a single run of the release can miss a fault that it has.
    for _ in range(5 if programs.uses_real_time(program) else 1):
      shared = releases.call(RELEASE, properties.violated_by, program)
      if violated.keys() <= shared.keys():
        pytest.xfail(f'The release {RELEASE} has this fault too: {violated}')
  assert not violated, program


@pytest.mark.slow
@pytest.mark.parametrize(
  'runtime',
  [
    pytest.param('virtual', marks=pytest.mark.untimed),
    pytest.param('one_program', marks=pytest.mark.extended),
    pytest.param('threads', marks=pytest.mark.extended),
  ],
)
def test_data_parallelism_with_an_awkward_pipeline(runtime):
  program = programs.draw(76)
  program['stages'] = [program['stages'][0] | {'runtime': runtime}]
  results = running.run_apart(program)
  assert results[0]['status'] == 'ok'
  check = properties.rows_may_refer_to_each_other_and_share_their_arrays
  assert not list(check(program, results))


@pytest.mark.slow
@pytest.mark.untimed
def test_a_worse_loss_or_another_warning_fails_unless_it_is_accepted():
  _require_history()
  (result,) = running.run_apart(programs.draw(21))
  results = [result | {'warnings': ['a new one']}]
  row = {'release': RELEASE, 'programs': [21]}
  warnings, loss = differences.unexplained(21, results, scale=1.3, accepted=[])
  assert 'a new one' in warnings
  assert '1.300 times the reference over 8 seeds' in loss
  row |= {'results': ['warnings'], 'loss_factor': 1.3}
  # The factor applies only to the loaded model.
  (loss,) = differences.unexplained(21, results, scale=1.3, accepted=[row])
  assert loss.startswith('stage 0, trained_loss')
  row['results'].append('trained_loss')
  assert not differences.unexplained(21, results, scale=1.3, accepted=[row])


@pytest.mark.parametrize(
  ('runtime', 'rejected', 'expected'),
  [
    ('virtual', [0, 1], ['tokens', 'warnings']),
    ('threads', [0, 1], []),
    ('threads', [0], ['rejected']),
    ('threads', [], ['rejected', 'tokens', 'warnings']),
  ],
)
def test_only_a_quarantine_in_real_time_excuses_lost_tokens(
  runtime, rejected, expected
):
  stage = {'runtime': runtime, 'file': {'preset': 'diloco'}, 'flags': {}}
  same = {'status': 'ok', 'trained_loss': 0.2}
  old = same | {'tokens': 5000, 'rejected': rejected, 'warnings': []}
  new = same | {'tokens': 4500, 'rejected': [0, 1], 'warnings': ['a new one']}
  assert list(differences._changed(stage, old, new)) == expected


@pytest.mark.parametrize(
  ('then', 'now', 'differs'),
  [
    ('ab', 'b', False),
    ('ab', 'ab', False),
    ('ab', 'a', True),
    ('b', 'ab', True),
  ],
)
def test_only_a_dropped_warning_may_vanish(then, now, differs):
  stage = next(
    x
    for seed in programs.IN_CI
    for x in programs.draw(seed)['stages']
    if programs.is_reproducible(x)
  )
  same = {'status': 'ok', 'rejected': [], 'tokens': 1, 'trained_loss': 1.0}
  old, new = (same | {'warnings': list(x)} for x in (then, now))
  changed = list(differences._changed(stage, old, new, dropped=('a',)))
  assert changed == ['warnings'] * differs


def test_every_accepted_difference_has_a_reason():
  required = {'release', 'programs', 'reason'}
  optional = {'results', 'loss_factor', 'dropped_warnings'}
  for row in differences.ACCEPTED:
    assert required < row.keys() <= required | optional


def test_the_recorded_results_belong_to_todays_programs():
  missing = set(programs.IN_CI) - record.stored(RELEASE).keys()
  assert not missing, 'run python -m tests.generated.record'


def test_most_programs_train_and_some_are_refused():
  stored = record.stored(RELEASE).values()
  statuses = [x['stages'][-1]['status'] for x in stored]
  assert statuses.count('ok') > 0.8 * len(statuses) and 'refused' in statuses


def test_no_program_of_ci_depends_on_real_time():
  """Confirming a noisy loss would take several minutes."""
  stages = [x for k in programs.IN_CI for x in programs.draw(k)['stages']]
  assert all(map(programs.is_reproducible, stages))
  assert {x['runtime'] for x in stages} == {'virtual', 'one_program', 'threads'}
