"""Functions of earlier releases that have moved to another module."""

from typing import TypeVar

from diloco_jax.cluster import processes
from diloco_jax.fs import disk
from diloco_jax.runtimes.roles import main
from diloco_jax.runtimes.roles import process
from diloco_jax.sweeps import earlier_runs

NAMES: dict[str, dict[str, object]] = {
  'launch.cluster.accelerators': {'DEFAULT_MEMORY': 0.75},
  'launch.planner.device_memory': {
    'ADVICE': 'raise inner.accumulate or mesh.fsdp, lower data.batch or '
    'data.sequence, or set model.remat=True'
  },
  'data.token_cache.folders': {
    'write_atomically': lambda file, text: disk.write_atomic(file, text)
  },
  'data.token_cache.manifest': {'is_url': lambda path: '://' in path},
  'launch.role': {
    'LOST_FIRST_S': process.LOST_FIRST_S,
    'SAME_SIGNAL_S': process.SAME_SIGNAL_S,
    'SPOIL': processes.SPOIL,
    'choose_log': process.choose_log,
    'ending_at_once': process.ending_at_once,
    'on_signals': process.on_signals,
    'run_syncer': main.run_syncer,
    'told': process.told,
  },
  'launch.sweeps.design': {'continued': earlier_runs.continued},
  'launch.unused_settings': {'T': TypeVar('T')},
  'telemetry.jsonl': {
    'replacing': disk.replacing,
    'write_atomic': disk.write_atomic,
  },
}
