"""Each program is right on every runtime, and behaves as in the recorded release."""

import pytest

from tests import releases
from tests.conformance import programs
from tests.conformance import record
from tests.conformance import trial as trial_lib

RELEASE = releases.PREVIOUS
# The results of a program that are meant to differ from that release's. `2.loss` is
# the held-out loss after the second start of the run.
INTENDED = {}
EXTENDED = {'learned_state_on_several_hosts'}
# CI runs all reproducible rows. Of the others, it runs those of these programs,
# and those of a program that has no reproducible row.
IN_REAL_TIME = {
  'branch_from_a_milestone',
  'learned_state',
  'replaced_island',
  'text_resumed_with_other_settings',
}
# In virtual time, these programs have a stage in threads.
RESUMED = {
  'augmented_data_resumed',
  'declared_data_with_its_own_batch_size',
  'frozen_parameters_resumed',
  'large_updates_return_after_a_resume',
  'learned_state_resumed_without_checkpoints',
  'new_smaller_data_in_lock_step',
  'other_mixture_weights',
  'reference_weights_resumed_without_checkpoints',
  'schedule_free_optimizer_from_given_parameters',
  'source_added_and_others_reordered',
  'source_added_with_fewer_and_unequal_islands',
  'source_added_without_checkpoints',
  'source_removed_and_restored',
  'source_with_weight_zero',
  'text_resumed_with_other_settings',
  'undeclared_generator_resumed',
}


def _marks(name, runtime):
  if runtime in trial_lib.REPRODUCIBLE:
    is_timed = runtime == trial_lib.VIRTUAL and name in RESUMED
    is_timed |= name == 'branch_on_another_runtime'
    return [] if is_timed else [pytest.mark.untimed]
  has_twin = (name, trial_lib.VIRTUAL) in programs.TABLE
  is_extended = name in EXTENDED or (has_twin and name not in IN_REAL_TIME)
  return [pytest.mark.extended] * is_extended


ROWS = [pytest.param(*x, marks=_marks(*x)) for x in programs.TABLE]


def _changed(old, new):
  def is_same(name):
    if name.endswith('.loss') and old.get(name):  # CPUs round differently.
      return new.get(name) == pytest.approx(old[name], rel=2e-3, abs=1e-5)
    return old.get(name) == new.get(name)

  return {x for x in (old.keys() | new.keys()) - {'passes'} if not is_same(x)}


@pytest.mark.slow
@pytest.mark.parametrize(('name', 'runtime'), ROWS)
def test_program(name, runtime, tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  monkeypatch.setenv('PYTHONPATH', str(releases.ROOT))
  trial = trial_lib.Trial(runtime)
  programs.TABLE[name, runtime](trial)
  if name != 'loss_spike_is_reported':
    assert not any(x.summary.get('spikes') for x in trial.stages)
  if runtime in trial_lib.REPRODUCIBLE:
    old, new = record.stored(RELEASE)[f'{name}/{runtime}'], trial.results()
    intended = INTENDED.get(f'{name}/{runtime}') or INTENDED.get(name, set())
    assert _changed(old, new) == intended, f'{old} became {new}'
