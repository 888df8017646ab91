"""Checks that the CPU time of merges, codecs and model steps grows with their size.

  python -m experiments.benchmarks.scaling [PATTERN]

Each case runs at two sizes, 16 times apart. The exit code is 1 if a linear one takes
over 50 times as long at the larger size. Compilation is not counted.
"""

import argparse
from collections.abc import Callable, Mapping
import ctypes
import functools
import platform
import re
import sys
import time

import jax
import numpy as np
import optax
import threadpoolctl

import diloco_jax
from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax import methods
from diloco_jax.algorithm import outer
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.syncer import store as store_lib

ISLANDS = 8
SIDES = (256, 1024)  # Of a square matrix.
RATIO_MAX = 50
FLOOR_S = 0.002  # A shorter time mostly shows that the arrays fit in a cache.
# These multiply or factorize matrices, so their ratio is only printed.
CUBIC = ('isotropic', 'muloco', 'isoloco', 'splus')
CODECS = {x: x for x in ('f32', 'bf16', 'int8', 'int4', 'int2', 'fp4_e3m0')} | {
  'topk': A.topk_codec(128, 2)
}

Work = Callable[[], PyTree]
_rng = np.random.default_rng(0)


def _matrix(side: int, *leading: int) -> dict[str, np.ndarray]:
  return {'w': 0.02 * _rng.standard_normal((*leading, side, side), np.float32)}


def _update(
  tx: optax.GradientTransformationExtraArgs, side: int, **extra: PyTree
) -> Work:
  grads = jax.device_put(_matrix(side, ISLANDS))
  params = optax.tree.zeros_like(grads)
  state = jax.jit(tx.init)(params)
  return functools.partial(jax.jit(tx.update), grads, state, params, **extra)


def transformation(
  side: int, is_masked: bool = False, **options: PyTree
) -> Work:
  tx = A.diloco(optax.sgd(0.1), optax.sgd(0.7, 0.9), period=1, **options)
  mask = np.arange(ISLANDS) > 0
  masks = {'active': mask, 'present': mask} if is_masked else {}
  return _update(tx, side, **masks)


def gallery(side: int, name: str) -> Work:
  x = methods.SYNCHRONOUS[name](methods.common.Setup(ISLANDS, 48))
  tx = A.diloco(
    x.inner,
    x.outer,
    x.period,
    merge=x.merge,
    upload=x.upload,
    island_rule=x.island_rule,
    adopt=x.adopt or 'overwrite',
    overlap=x.overlap or 0,
  )
  return _update(tx, side, index=1, drain=True)


def codec(side: int, name: str) -> Work:
  encode = jax.jit(functools.partial(A.encode, codec=CODECS[name]))
  decode = jax.jit(A.decode)
  values = jax.device_put(_matrix(side))
  return lambda: decode(encode(values))


def syncer(
  side: int, merge: str = 'mean', rule: str = 'nesterov', sent_as: str = 'f32'
) -> Work:
  """Inspects and merges the contributions of a round, and encodes the result."""
  params = _matrix(side)
  store = store_lib.Store(
    A.partition(params, 1),
    outer.from_options(outer.OuterOptions(rule=rule), ISLANDS),
    rule=merge,
    islands=ISLANDS,
    upload=sent_as,
    download=sent_as,
  )
  store.seed([params])
  sent = [
    jax.device_get(A.encode(_matrix(side), sent_as)) for _ in range(ISLANDS)
  ]
  inspect = store.mergers[0].inspect if store.mergers else A.decode

  def work() -> None:
    store.merge(0, [inspect(x) for x in sent], [1.0] * ISLANDS)
    store.broadcast(0)

  return work


def model(
  side: int, task_name: str, grows: str, changes: Mapping[str, int]
) -> Work:
  """Runs a whole inner step. The setting `grows` is multiplied by 1 or by 16."""
  config = config_lib.default_config(task_name)
  size = changes[grows] * (side // SIDES[0]) ** 2
  config.update_from_flattened_dict({**changes, grows: size})
  run = config_lib.resolve(config)
  task = diloco_jax.make_task(run)
  trainer = assembly.make_trainer(run, task)
  batch = assembly.first_batch(task, 1)
  params = trainer.init()

  def work() -> PyTree:
    nonlocal params
    params, _ = trainer.step(params, batch)
    return params

  return work


def cases() -> dict[str, Callable[[int], Work]]:
  case = functools.partial
  found = {f'codec {x}': case(codec, name=x) for x in CODECS}
  for x in outer.MERGE_RULES:
    found[f'transformation {x}'] = case(transformation, merge=x)
    found[f'syncer {x}'] = case(syncer, merge=x)
  found['transformation masks'] = case(transformation, is_masked=True)
  found['transformation topk'] = case(transformation, upload=CODECS['topk'])
  found['transformation error feedback'] = case(
    transformation,
    upload='int4',
    island_rule=A.island_rules.error_feedback(0.9),
  )
  found |= {f'syncer {x}': case(syncer, rule=x) for x in outer.RULES}
  found['syncer int4'] = case(syncer, merge='rda', sent_as='int4')
  found |= {
    f'gallery {x}': case(gallery, name=x)
    for x in methods.SYNCHRONOUS
    if x != 'spes'
  }
  text = {'model.depth': 1, 'data.sequence': 64, 'data.batch': 8}
  large_vocabulary = text | {'model.vocab': 2048, 'data.batch': 2}
  for name, task, grows, changes in (
    ('batch', 'language_model', 'data.batch', text),
    ('experts', 'language_model', 'data.batch', text | {'model.experts': 4}),
    ('vocabulary', 'language_model', 'model.vocab', large_vocabulary),
    ('masked', 'masked_language_model', 'data.batch', text),
    ('images', 'image_classification', 'data.batch', {'data.batch': 8}),
  ):
    found[f'model {name}'] = case(
      model, task_name=task, grows=grows, changes=changes
    )
  return found


def cpu_s(work: Work) -> float:
  """Returns the shortest of five calls, after one that compiles.

  A call in which the heap grows can take five times as long, also twice in a row.
  """
  jax.block_until_ready(work())
  times = []
  for _ in range(5):
    began = time.process_time()
    jax.block_until_ready(work())
    times.append(time.process_time() - began)
  return min(times)


def _keep_freed_memory() -> None:
  """Otherwise only the larger size would pay for page faults in every call."""
  if platform.libc_ver()[0] == 'glibc':
    mallopt = ctypes.CDLL(None).mallopt
    mallopt(-8, 1)  # M_ARENA_MAX
    mallopt(-4, 0)  # M_MMAP_MAX
    mallopt(-1, 2**31 - 1)  # M_TRIM_THRESHOLD


def main() -> int:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('pattern', nargs='?', default='', help='Selects cases.')
  pattern = parser.parse_args().pattern
  chosen = {k: x for k, x in cases().items() if re.search(pattern, k)}
  if not chosen:
    parser.error(f'no case matches {pattern!r}')
  _keep_freed_memory()
  jax.config.update('jax_platforms', 'cpu')
  threadpoolctl.threadpool_limits(1)  # Waiting BLAS threads use CPU time.
  failures = 0
  for name, make in chosen.items():
    small, large = (cpu_s(make(x)) for x in SIDES)
    ratio = large / max(small, FLOOR_S)
    verdict = ''
    if name.endswith(CUBIC):
      verdict = ', not linear by design'
    elif ratio > RATIO_MAX:
      verdict = ', FAILED'
      failures += 1
    print(
      f'{name:30}{1e3 * small:8.1f} and {1e3 * large:8.1f} CPU ms,'
      f' ratio {ratio:.0f}{verdict}',
      flush=True,
    )
  return int(failures > 0)


if __name__ == '__main__':
  sys.exit(main())
