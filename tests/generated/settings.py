"""A change for each setting of the schema, or the reason why it has none."""

from typing import NamedTuple

REAL_TIME = ('threads', 'processes')
SITUATIONS = ('virtual', 'one_program', 'branch', *REAL_TIME)


class Case(NamedTuple):
  value: object
  needs: dict  # What the other settings are, with and without the change.


def _cases(needs, values):
  return {path: Case(value, needs) for path, value in values.items()}


_TEXT = {'task': 'language_model', 'data.path': 'text.jsonl'}
_EXPERTS = _TEXT | {'model.experts': 4}
_SCALED = _TEXT | {'model.rope_factor': 4.0, 'model.rope_original_length': 32}
_WINDOW = _TEXT | {'model.window': 4, 'model.global_interval': 2}
_TOKENIZER = {'data.tokenizer': 'tokenizer.json'}
_LORA = _TEXT | {'init_from': 'text_parent', 'lora.rank': 2}
_IMAGES = {'task': 'image_classification'}
_FAST = {'launch.unequal': ''}

CASES = {
  **_cases({}, {
    'method': 'local_adamw',
    'seed': 1, 'preset': 'diloco', 'islands': 3, 'steps': 40,
    'init_from': 'parent', 'branch_from': 'parent@24', 'chaos': 'faults.py',
    'data.batch': 4, 'data.epochs': 1.0,
    'inner.optimizer': 'muon', 'inner.lr': 0.015, 'inner.decay_fraction': 0.5,
    'inner.warmup_steps': 8, 'inner.total_steps': 48, 'inner.min_lr_ratio': 0.2,
    'inner.weight_decay': 0.0, 'inner.beta1': 0.5, 'inner.beta2': 0.5,
    'inner.clip': 0.1, 'inner.accumulate': 2, 'inner.bf16': True,
    'inner.warmup_lr_ratio': 0.5,
    'inner.rewarm': 3, 'inner.schedule': 'constant',
    'outer.rule': 'adam', 'outer.lr': 0.5, 'outer.momentum': 0.5,
    'sync.fragments': 1, 'sync.period': 8, 'sync.strategy': 'sequential',
    'sync.quorum': 2, 'sync.grace_gamma': 0.1, 'sync.grace_steps_max': 0.0,
    'sync.shards': 2, 'sync.token_budget': 330, 'sync.block': True,
    'sync.round_members': 'each', 'sync.adopt': 'overwrite', 'sync.merge': 'mean',
    'sync.upload': 'int8', 'sync.download': 'int8', 'sync.adaptive_grace': False,
    'sync.island_rule': 'tests.own_methods.parts:stateful',
    'sync.upload_filter': 'tests.own_methods.parts:own_rows',
    'metrics.callback': 'tests.own_methods.parts:Vandal',
    'sync.stop': 'rounds',
    'launch.latency_ms': 700.0, 'launch.bandwidth_mbps': 0.001,
    'launch.uplink_mbps': 0.001, 'launch.syncer_mbps': 0.001,
    'launch.step_floor_ms': 500.0, 'launch.speed': 0.5,
    'launch.stand_in_for': 'tiny@h100:1',
    'launch.unequal': '1.data.batch=4',
    'mesh.data': 2, 'mesh.fsdp': 2, 'mesh.tensor': 2, 'mesh.expert': 2,
    'checkpoint.every_s': 0.001, 'checkpoint.keep_every': 8,
    'metrics.reference': 0.5, 'metrics.eval_every_s': 0.001,
    'metrics.eval_every_steps': 8, 'metrics.tape_payloads': True,
    'metrics.profile_steps': '22:24', 'metrics.tensorboard': True,
    'metrics.final_eval_tokens': 8, 'metrics.eval_on': 'island',
    'metrics.tape_segment_mb': 0.001,
  }),
  **_cases({'metrics.tensorboard': True}, {'metrics.brief': True}),
  **_cases({'branch_from': 'parent@24'}, {'data.skip_steps': 4}),
  **_cases({'metrics.profile_steps': '22:24'}, {'metrics.profile_island': 1}),
  **_cases({'inner.optimizer': 'muon'}, {
    'inner.muon_lr': 0.01, 'inner.muon_momentum': 0.5, 'inner.muon_bf16': True,
    'sync.tensors': 'out/kernel=io:embedding',
  }),
  **_cases({'outer.rule': 'delayed_nesterov', 'outer.momentum': 0.5}, {
    'outer.buffer': 3, 'outer.share': 0.2, 'outer.restart_every': 2,
  }),
  **_cases({'chaos': 'trace.csv'}, {'chaos_speedup': 2.0}),
  **_cases({'sync.adopt': 'overwrite', 'launch.unequal': '1.launch.speed=0.3'}, {
    'sync.pace': 'quorum',
  }),
  **_cases({'sync.adopt': 'blend'}, {'sync.alpha': 0.3}),
  **_cases({'sync.upload': 'topk'}, {'sync.topk': 1024, 'sync.error_feedback': True}),
  **_cases({'sync.upload': 'int2', 'sync.error_feedback': True}, {'sync.error_decay': 0.5}),
  **_cases({'preset': 'async_diloco'}, {
    'sync.dylu_min': 1, 'sync.staleness_max': 0, 'sync.staleness_power': 1.0,
  }),
  **_cases({'preset': 'streaming_diloco'}, {'sync.overlap': 3}),
  **_cases({'preset': 'data_parallel', 'launch.latency_ms': 100.0} | _FAST, {
    'launch.all_reduce': 'overlapped_bf16',
  }),
  **_cases({'sync.grace_steps_max': 3.0, 'sync.grace_gamma': 0.01, 'launch.unequal': '1.launch.speed=0.8'}, {
    'sync.grace_steps_min': 0.0,
  }),
  **_cases({'launch.latency_ms': 3000.0, 'sync.fragments': 4}, {
    'sync.adaptive_overlap': False,
  }),
  **_cases({'checkpoint.every_s': 0.001}, {
    'checkpoint.keep': 1, 'launch.island_checkpoints': False,
  }),
  **_cases({'metrics.eval_every_steps': 8}, {'metrics.eval_tokens': 8}),
  **_cases(_TEXT, {
    'model.vocab': 384, 'model.width': 32, 'model.depth': 1, 'model.heads': 1,
    'model.mlp_ratio': 2.0, 'model.tie_embeddings': True, 'model.qk_norm': True,
    'model.rope_theta': 1e4, 'model.experts': 4, 'model.kv_heads': 1,
    'model.head_size': 4, 'model.mlp_size': 8, 'model.norm_eps': 0.1,
    'model.init_std': 0.02, 'inner.decay_all': True, 'inner.fp8': True,
    'model.embedding_scale': 3.0, 'model.qkv_bias': True,
    'model.output_bias': True, 'model.nope_interval': 2,
    'model.gemma_layers': True, 'model.window': 4, 'model.query_size': 2.0,
    'model.rope_linear_factor': 2.0,
    'data.path': 'other.txt', 'data.mixture': '1 text.jsonl, 1 other.txt',
    'data.sequence': 8, 'data.eval_path': 'other.txt', 'data.field': 'title',
    'data.limit': 50, 'data.tokenizer': 'tokenizer.json',
    'lora.rank': 2, 'mesh.peak_tflops': 1.0,
  }),
  **_cases(_SCALED, {'model.rope_factor': 2.0}),
  **_cases(_SCALED, {
    'model.rope_low_freq_factor': 0.25, 'model.rope_high_freq_factor': 16.0,
    'model.rope_original_length': 16,
  }),
  **_cases(_EXPERTS, {
    'model.experts_used': 1, 'model.capacity': 0.5, 'model.balance': 1.0,
  }),
  **_cases(_WINDOW, {'model.global_interval': 1, 'model.window_rope_theta': 10.0}),
  **_cases(_TEXT | _TOKENIZER, {'data.mask_documents': True, 'data.end_token': 5}),
  **_cases(_TEXT | {'data.path': 'splits'}, {'data.split': 'extra'}),
  **_cases(_TEXT | {'data.path': 'ids.bin'}, {'data.token_dtype': 'uint8'}),
  **_cases(_TEXT | {'data.path': 'chat.jsonl', 'data.chat_template': 'chatml', 'data.sequence': 96}, {
    'data.chat_template': '{% for x in messages %}{{ x.content }}\n{% endfor %}',
  }),
  **_cases(_LORA, {
    'lora.alpha': 16.0, 'lora.targets': 'q_proj', 'lora.base_dtype': 'bfloat16',
    'lora.tokens': '32',
  }),
  **_cases(_TEXT | {'task': 'masked_language_model', 'model.vocab': 384}, {'data.chosen': 0.5}),
  **_cases(_IMAGES, {'model.classes': 12, 'data.size': 16, 'data.fold': 1}),
}  # fmt: skip

# Settings without a case, under the reason. A name that ends with a dot is a section.
EXCEPTIONS = {
  'The cases themselves choose these.': 'task launch.runtime',
  'The run sets these by itself.': (
    'checkpoint.base_model checkpoint.branch_point checkpoint.first_hash '
    'checkpoint.frozen_digest data.first_shards sync.data_shards '
    'sync.spare_islands sync.setup_period'
  ),
  'They choose how a result is computed, and must not change it.': (
    'model.attention model.loss_chunk model.remat model.remat_policy model.scan '
    'model.splash_block mesh.offload mesh.processes mesh.topology data.workers '
    'data.stall_s data.cache_dir data.cache_gib checkpoint.wall_every_s '
    'checkpoint.keep_unverified checkpoint.code_version'
  ),
  'They concern processes, connections and logs instead of training.': (
    'launch.transport. launch.restart. launch.address launch.port '
    'launch.pin_cores launch.ray_address launch.ray_cpus '
    'launch.ray_gpus launch.ray_wait_s metrics.log_format '
    'metrics.status_address metrics.status_port metrics.tape_replay_mb '
    'metrics.wandb_project'
  ),
  'They act after failures, joins or delays, which the simulator draws.': (
    'sync.limits. sync.islands_max sync.reconnect_s '
    'checkpoint.time_share metrics.eval_time_share'
  ),
  'They need a special model, optimizer or input, and have tests of their own.': (
    'sync.split inner.relative_state inner.shared_noise lora.adapter '
    'data.skip_unusable sync.guards method_overrides'
  ),
}
# Cases that show no effect where their setting declares one, under the reason.
NO_EFFECT = {
  'Nobody joins without an optimizer state.': (
    'virtual:inner.rewarm threads:inner.rewarm processes:inner.rewarm'
  ),
  'An island logs the same evaluation as the evaluator.': 'threads:metrics.eval_on processes:metrics.eval_on',
  'The warm-up and the stable phase end before the branch point.': (
    'branch:inner.warmup_steps branch:inner.warmup_lr_ratio '
    'branch:inner.decay_fraction'
  ),
}
# Cases in which noise would pass for an effect in real time, under the reason.
# There they are trained only to see their warning.
NOT_REPRODUCIBLE = {
  'They need islands that do not wait. Virtual time has the same state machines.': (
    'sync.block sync.round_members sync.quorum sync.pace sync.stop '
    'sync.grace_gamma sync.grace_steps_min sync.grace_steps_max '
    'sync.adaptive_grace sync.adaptive_overlap sync.dylu_min '
    'sync.staleness_max sync.staleness_power'
  ),
  'With a trace, the first island waits for no other.': 'chaos_speedup',
  'In lock step, they change only how long a run takes.': (
    'chaos launch.speed launch.step_floor_ms'
  ),
}
# In real time, these need a run that outlasts a few evaluations or checkpoints.
NEED_TIME = (
  'checkpoint.keep', 'metrics.eval_every_s', 'metrics.eval_every_steps',
  'metrics.eval_tokens',
)  # fmt: skip
# A run in processes is expensive, and builds its task and its inner optimizer as
# threads do. Of the settings of those, it therefore tries only these.
IN_PROCESSES = (
  'inner.lr', 'inner.optimizer', 'inner.rewarm', 'model.width', 'data.path',
  'lora.alpha', 'mesh.peak_tflops',
)  # fmt: skip
