"""The variants of long tests that CI leaves to `.ci/extended`.

Each entry names a test by its file and its name without `test_`, and says how many
of its variants CI runs. Those are the first ones, or the last ones if the number is
negative. A test with 0 has a shorter one of the same job beside it.
"""

import collections
import re

IN_CI = {
  'colabs_test.py': {
    'runs': 1,
    'the_new_method_is_compared_with_the_gallery': 0,
  },
  'compatibility/fifth_release_test.py': {
    'the_script_resumes_schedule_free_adamw_to_the_same_model': 0,
  },
  'compatibility/programs_test.py': {
    'a_codec_with_state_and_the_arms_of_a_sweep': 0,
    'the_api_page': -1,
    'the_extensions': -1,
  },
  'compatibility/stored_run_test.py': {'it_resumes_in_processes': 0},
  'compatibility/third_release_test.py': {'it_resumes': 2},
  'data/chat_reference_test.py': {'the_reference_masks_the_answers': 2},
  'data/tokenizer_reference_test.py': {'published_folders': 40},
  'equivalence/lock_step_test.py': {
    'islands_with_other_numbers_of_tokens': 1,
    'preset_with_two_fragments': 2,
    'the_same_run_twice_is_the_same_bit_for_bit': 0,
    'wherever_the_run_ends': 1,
  },
  'equivalence/one_program_test.py': {'the_gpu_compiler': -1},
  'equivalence/runtimes_test.py': {'presets_that_owe_nobody_a_bit': 0},
  'equivalence/virtual_test.py': {
    'islands_with_other_numbers_of_tokens': 1,
    'preset_with_two_fragments': -2,
    'wherever_the_run_ends': 1,
  },
  'interactive/calls_test.py': {
    'an_explicit_mesh_disturbs_nothing': 4,
    'twenty_runs_hold_what_one_holds': 1,
  },
  'launch/benchmark/benchmark_test.py': {
    'the_whole_command_with_the_interpreted_tpu_kernel': 0,
  },
  'launch/cluster/data_workers_test.py': {
    'a_hung_worker_delays_its_own_island_alone': 0,  # See data/feed_test.py.
  },
  'launch/cluster/platforms_test.py': {
    'train_exits_with_2_if_its_gpus_do_not_start': -1,
  },
  'launch/cluster/shard_death_test.py': {
    'it_stops_only_its_fragments_until_it_is_back': 0,  # See in_process/shards_test.py.
  },
  'launch/exchange/isoloco_test.py': {
    'a_shipped_config_keeps_up_on_32_cores': 1
  },
  'launch/going_back_test.py': {
    'a_token_budget_can_be_raised': 1,
    'an_old_checkpoint_resumes_and_later_steps_are_set_aside': 1,
  },
  'launch/in_process/unequal_islands_test.py': {
    'a_high_loss_only_warns_and_only_on_shared_data': 2,
    'four_equal_islands_train_exactly_as_in_revision_1': 1,
    'revision_2_names_and_contains_a_faulty_island': 2,
  },
  'launch/one_program/hosts_test.py': {
    'a_signal_during_the_start_ends_all_with_130': 1,
    'they_stop_together_resume_and_export': 0,
  },
  'launch/one_program/runtime_test.py': {
    'it_trains_and_logs_what_virtual_time_does': 2
  },
  'launch/own_loops/placements_test.py': {
    'two_islands_in_lock_step_equal_numpy': 2
  },
  'launch/planner/gpu_test.py': {'the_gpu_compiler': 1},
  'launch/planner/sizing_test.py': {'a_shipped_config_fits_its_hosts': 3},
  'launch/planner/waste_test.py': {'the_gpu_compiler_confirms_the_advice': 0},
  'launch/roles/island_evaluation_test.py': {
    'another_island_takes_over_after_a_kill': 0
  },
  'launch/sites/guards_test.py': {
    'a_restarted_syncer_knows_the_earlier_norms': 2,
    'an_island_that_breaks_loses_its_weight': 2,
    'healthy_islands_keep_their_weight': 4,
  },
  'launch/sites/trained_rows_test.py': {
    'each_row_is_trained_as_often_as_asked': 1,
    'epochs_that_become_steps_hold_after_resumes': 1,
    'only_a_much_smaller_site_waits_for_an_absent_one': 1,
  },
  'launch/slurm/end_to_end_test.py': {
    'an_island_that_is_given_a_gpu_does_not_use_the_cpu': 0,
  },
  'models/kernel_lowering_test.py': {
    'the_whole_step_of_a_shipped_config_lowers_for_tpus': -5,
  },
  'own_methods/runtimes_test.py': {
    'a_copy_of_a_built_in_rule_on_unequal_islands': -1,
    'a_rule_with_state_in_lock_step': -2,
    'one_program_has_the_codecs_of_virtual_time': -1,
  },
  'pretrained/adapters_test.py': {
    'a_scan_does_not_copy_the_base': 1,
    'both_exports_can_be_continued': 1,
    'peft_reads_the_adapter_and_writes_one_that_we_read': 1,
    'the_end_token_is_learned_within_the_epochs': 1,
  },
  'pretrained/lora_test.py': {'peft_and_transformers_give_our_logits': 1},
  'pretrained/published_test.py': {'an_export_has_the_published_config': 8},
  'protocol/rule_mutations_test.py': {'the_mutation_is_found': 4},
  'simulation/catch_up_test.py': {
    'an_island_rejoins_within_a_period_after_a_partition': 2,
    'other_codecs_fragments_and_links': 2,
  },
  'simulation/large_model_test.py': {
    'rejoin_restart_and_final_merges': 0,  # See simulation/catch_up_test.py.
  },
  'simulation/mutations_test.py': {'caught_at_once': 5},
  'simulation/numeric_test.py': {
    'a_seed_is_one_run_to_the_bit': 0,
    'seed_passes': 4,
  },
  'status/alerts_test.py': {'the_outcome_counts_for_days': -1},
  'step_cost/shipped_test.py': {'the_gpu_compiler_wastes_no_more': 1},
  'studies_test.py': {'one_study': 0},  # See gallery/methods_test.py.
  'traces/training_test.py': {
    'a_methods_schedule_ends_with_the_budget': -3,
    'an_empty_pool_is_waited_out': 3,
  },
  'transport/processes_test.py': {'closing_beside_one_that_stands_still': -1},
}


def variants(items):
  """Returns the collected variants of each listed test, by its file and name."""
  found = collections.defaultdict(list)
  for item in items:
    file = item.nodeid.partition('::')[0].removeprefix('tests/')
    own = item.name.removeprefix('test_').partition('[')[0]
    # absl numbers the variants of a test, and pytest puts them in brackets.
    for name in dict.fromkeys([own, re.sub(r'\d+$', '', own)]):
      if name in IN_CI.get(file, ()) and not item.get_closest_marker(
        'extended'
      ):
        found[file, name].append(item)
  return found


def left_out(items):
  """Yields the collected tests that CI does not run."""
  for (file, name), own in variants(items).items():
    kept = IN_CI[file][name]
    yield from own[:kept] if kept < 0 else own[kept:]
