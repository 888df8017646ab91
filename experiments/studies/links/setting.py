"""The model, the deadline and the links that all arms of the study share."""

import functools
import math
import pathlib

import jax
from ml_collections import ConfigDict

import diloco_jax
from diloco_jax import algorithm
from diloco_jax.runs import assembly
from experiments.studies.links import arms
from experiments.studies.traces import run as traces

HERE = pathlib.Path(__file__).parent
LINKS = 1, 4, 16, 64
STEP_S = 15.0  # A step stands for so many seconds of the trace.
# A step of 32,768 tokens with Muon at 1 B parameters, from experiments/benchmarks/gpu.
H200_STEP_S = 0.5
DEADLINE = 1560  # In steps, which are 6.5 hours.
FAST_TOKENS = 998_400  # What the trace's machines train on by then.
Settings = dict[str, object]


def get_config() -> ConfigDict:
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict(
    {k: x for k, x in traces.SETTINGS.items() if k != 'metrics.tape_replay_mb'}
  )
  config.metrics.eval_every_steps = 10**9  # Only the deadline counts.
  config.metrics.brief = True
  return config


@functools.cache
def model_size() -> tuple[int, int]:
  """Returns the model's parameters, and its bytes in the 4-bit codec."""
  task = diloco_jax.make_task(diloco_jax.config.resolve(get_config()))
  shapes = assembly.param_shapes(task, 0)
  tensors = dict(
    zip(algorithm.leaf_names(shapes), jax.tree.leaves(shapes), strict=True)
  )
  message = jax.eval_shape(lambda x: algorithm.encode(x, 'int4'), tensors)
  return sum(x.size for x in tensors.values()), int(message.nbytes)


def idealized(link: int) -> Settings:
  """Returns a job that never waits, and accumulates `link` steps for each update."""
  updates = DEADLINE // link
  return {
    'islands': 1,
    'steps': updates,
    'data.batch': math.ceil(FAST_TOKENS / updates / get_config().data.sequence),
    'method_args.warmup_steps': max(2, math.ceil(arms.WARMUP_STEPS / link)),
  }


def on_link(link: int, trace: pathlib.Path) -> Settings:
  return {
    'islands': traces.MEAN_SIZE['g4dn'],
    'steps': DEADLINE,  # The token budget ends each run before that.
    'chaos': str(trace),
    'chaos_speedup': STEP_S,
    'launch.bandwidth_mbps': round(8 * model_size()[1] / link / 1e6, 6),
    'sync.period': arms.period(link),
    'sync.upload': 'int4',
    'sync.download': 'int4',
  }


def mbps_at_1b(link: float) -> float:
  """Returns the bandwidth at which 1 B parameters take `link` steps."""
  parameters, size = model_size()
  return 8e3 * size / parameters / (link * H200_STEP_S)
