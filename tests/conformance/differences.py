"""Every intended difference from a release's results, under its reason.

An entry names the release, the row and the results that differ. `2.loss` is the
held-out loss after the second start of the run.
"""


def _in_all_releases(name, results, virtual='', one_program=''):
  """Returns a row's entries. The last two arguments add to one runtime's."""
  return [
    ('6b95758', f'{name}/virtual', f'{results} {virtual}'),
    ('25ae3249', f'{name}/virtual', f'{results} {virtual}'),
    ('25ae3249', f'{name}/one_program', f'{results} {one_program}'),
  ]


_BRANCH = '2.loss 2.order 2.rows 2.status'
INTENDED = {
  'Version 0.4.0 had no declared data, and so refused data.epochs for these tasks.': [
    (
      '6b95758',
      'augmented_data_resumed/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status',
    ),
    (
      '6b95758',
      'declared_data_with_data_parallelism/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status',
    ),
    (
      '6b95758',
      'declared_data_with_its_own_batch_size/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status',
    ),
    (
      '6b95758',
      'late_island/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status 1.warnings',
    ),
    (
      '6b95758',
      'lost_island/virtual',
      '1.duration 1.loss 1.order 1.repeats 1.rows 1.status',
    ),
    (
      '6b95758',
      'replaced_island/virtual',
      '1.duration 1.loss 1.order 1.repeats 1.rows 1.status 1.warnings',
    ),
    (
      '6b95758',
      'text_subclass_with_its_own_data/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status',
    ),
  ],
  'Version 0.5.0 warns of an optimizer that keeps a copy of the parameters.': [
    (
      '6b95758',
      'schedule_free_optimizer_from_given_parameters/virtual',
      '1.warnings',
    )
  ],
  'Since revision 4, a small site idles before its first step and does not shorten the outer step.': [
    ('6b95758', 'quorum_with_an_idle_site/virtual', '1.loss 1.order')
  ],
  'Random augmentation no longer makes a site of each island.': [
    (
      '25ae3249',
      'augmented_data_resumed/one_program',
      '1.loss 1.order 1.rows 2.loss 2.order 2.repeats 2.rows',
    )
  ],
  'Epochs are counted in the rows that the task yields.': [
    (
      '25ae3249',
      'declared_data_with_its_own_batch_size/one_program',
      '1.loss 1.order 1.repeats 1.rows 1.warnings 2.loss 2.order 2.repeats 2.rows 2.warnings',
    ),
    (
      '25ae3249',
      'declared_data_with_its_own_batch_size/virtual',
      '1.duration 1.loss 1.order 1.repeats 1.rows 1.warnings',
    ),
  ],
  'A failed evaluation only warns.': [
    (
      '6b95758',
      'error_in_the_held_out_data/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status 1.warnings',
    ),
    (
      '25ae3249',
      'error_in_the_held_out_data/one_program',
      '1.loss 1.order 1.rows 1.status 1.warnings',
    ),
    (
      '25ae3249',
      'error_in_the_held_out_data/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status 1.warnings',
    ),
  ],
  'An error in the training data keeps the model.': [
    ('6b95758', 'error_in_the_training_data/virtual', '1.loss'),
    ('25ae3249', 'error_in_the_training_data/one_program', '1.loss'),
    ('25ae3249', 'error_in_the_training_data/virtual', '1.loss'),
  ],
  "A late island gets its peer's model state without waiting for the moments.": [
    (
      '6b95758',
      'learned_state_of_a_late_island_on_a_slow_link/virtual',
      '1.duration 1.loss 1.order',
    ),
    (
      '25ae3249',
      'learned_state_of_a_late_island_on_a_slow_link/virtual',
      '1.duration 1.loss 1.order',
    ),
  ],
  'The loaded model has the state that was learned.': [
    ('6b95758', 'learned_state/virtual', '1.loss'),
    ('6b95758', 'learned_state_resumed_without_checkpoints/virtual', '1.loss'),
    ('25ae3249', 'learned_state/one_program', '1.loss'),
    ('25ae3249', 'learned_state/virtual', '1.loss'),
    (
      '25ae3249',
      'learned_state_resumed_without_checkpoints/one_program',
      '1.loss 2.loss',
    ),
    ('25ae3249', 'learned_state_resumed_without_checkpoints/virtual', '1.loss'),
    *_in_all_releases('branch_keeps_learned_state', '1.loss'),
  ],
  'A small site waits briefly for a lost large one, and delays no other.': [
    ('6b95758', 'lost_large_site/virtual', '1.duration 1.loss 1.order'),
    ('25ae3249', 'lost_large_site/virtual', '1.duration 1.loss 1.order'),
  ],
  "One island's NaN batches do not stop the others.": [
    (
      '6b95758',
      'nan_batches_on_one_island/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status',
    ),
    (
      '25ae3249',
      'nan_batches_on_one_island/one_program',
      '1.loss 1.order 1.rows 1.status',
    ),
    (
      '25ae3249',
      'nan_batches_on_one_island/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status',
    ),
  ],
  'A source may have the weight 0.': [
    (
      '6b95758',
      'source_with_weight_zero/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status',
    ),
    (
      '25ae3249',
      'source_with_weight_zero/one_program',
      '1.loss 1.order 1.rows 1.status 2.loss 2.order 2.repeats 2.rows 2.warnings',
    ),
    (
      '25ae3249',
      'source_with_weight_zero/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status',
    ),
  ],
  'A program stores the position of each source.': [
    (
      '25ae3249',
      'new_smaller_data_in_lock_step/one_program',
      '2.loss 2.order 2.repeats 2.rows 2.warnings',
    ),
    (
      '25ae3249',
      'other_mixture_weights/one_program',
      '2.loss 2.order 2.repeats',
    ),
    (
      '25ae3249',
      'source_added_and_others_reordered/one_program',
      '2.loss 2.order 2.repeats',
    ),
    (
      '25ae3249',
      'source_added_without_checkpoints/one_program',
      '2.order 2.repeats 3.order 3.repeats',
    ),
    (
      '25ae3249',
      'source_removed_and_restored/one_program',
      '2.loss 2.order 2.repeats 2.rows 3.loss 3.order 3.repeats 3.rows',
    ),
  ],
  'Norms from before an outage are not recent.': [
    ('25ae3249', 'outage_during_the_warm_up/virtual', '1.warnings')
  ],
  'A quorum that waits for an idle site says so.': [
    ('6b95758', 'quorum_with_an_idle_site/virtual', '1.warnings'),
    ('25ae3249', 'quorum_with_an_idle_site/virtual', '1.warnings'),
  ],
  'A resume without checkpoints keeps the reference weights.': [
    (
      '25ae3249',
      'reference_weights_resumed_without_checkpoints/one_program',
      '2.loss',
    )
  ],
  'A subclass of Batches may have an attribute named rows.': [
    (
      '25ae3249',
      'subclass_of_batches/one_program',
      '1.loss 1.order 1.rows 1.status',
    ),
    (
      '25ae3249',
      'subclass_of_batches/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status 1.warnings',
    ),
  ],
  'A subclass that declares its data needs no data.path.': [
    (
      '25ae3249',
      'text_subclass_with_its_own_data/one_program',
      '1.loss 1.order 1.rows 1.status',
    ),
    (
      '25ae3249',
      'text_subclass_with_its_own_data/virtual',
      '1.duration 1.loss 1.order 1.rows 1.status',
    ),
  ],
  'A run warns of a disk that is nearly full.': _in_all_releases(
    'history_is_cached_and_a_low_disk_is_reported', '1.warnings'
  ),
  'A run warns of a loss spike.': _in_all_releases(
    'loss_spike_is_reported', '1.warnings'
  ),
  'Earlier versions refused branch_from as an unknown setting.': [
    *_in_all_releases(
      'branch_from_a_milestone', f'{_BRANCH} 2.repeats', '2.duration'
    ),
    *_in_all_releases(
      'branch_with_more_islands_and_a_new_source', _BRANCH, '2.duration'
    ),
    *_in_all_releases(
      'branch_on_another_runtime',
      f'{_BRANCH} 2.repeats',
      one_program='2.duration',
    ),
    *_in_all_releases('branch_keeps_learned_state', _BRANCH, '2.duration'),
    *_in_all_releases('branch_keeps_reference_weights', _BRANCH, '2.duration'),
    *_in_all_releases(
      'branch_skips_data_once',
      f'{_BRANCH} 2.repeats 3.loss 3.order 3.repeats 3.rows 3.status 3.warnings',
      '2.duration 3.duration',
    ),
    ('6b95758', 'branch_of_data_parallelism/virtual', f'{_BRANCH} 2.duration'),
    ('25ae3249', 'branch_of_data_parallelism/virtual', f'{_BRANCH} 2.duration'),
  ],
  'Version 0.6.0 warned of the other data that a branch had asked for.': [
    ('1297e14a', f'branch_with_more_islands_and_a_new_source/{x}', '2.warnings')
    for x in ('virtual', 'one_program')
  ],
}


def intended(release, row):
  """Returns the names of a row's results that must differ from a release's."""
  entries = (x for listed in INTENDED.values() for x in listed)
  return {
    name for x in entries if x[:2] == (release, row) for name in x[2].split()
  }
