"""Prints digests that a change of structure must keep. Compare two commits' output.

  python -m tests.generated.digests 200

They are those of each shipped config's lowered step, and of the final parameters, the
checkpoint keys and the merges of this many reproducible programs.
"""

import contextlib
import hashlib
import itertools
import json
import pathlib
import pkgutil
import sys
import tempfile

import jax

import diloco_jax
from diloco_jax.config import builtin
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from tests import atomic_cache
from tests.generated import programs
from tests.generated import running


def _digest(text):
  return hashlib.sha256(text.encode()).hexdigest()[:16]


def of_step(name):
  config = pkgutil.resolve_name(f'{builtin.__name__}.{name}:get_config')()
  if 'fleet' in config:
    return 'it has no step'
  try:
    run = diloco_jax.config.resolve(config)
    task = diloco_jax.make_task(run)
    batch = preparation.blank_batch(task) or Reader(task).first_batch(1)
    trainer = assembly.trainer_on(run, task, jax.devices()[0])
    return _digest(trainer.trace(batch).lower().as_text())
  except UserError as error:
    return f'it cannot be built here: {error.problems[0].where}'


def of_program(program):
  is_virtual = all(x['runtime'] == 'virtual' for x in program['stages'])
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    losses = [x.get('loss') for x in running.run(program)]
    root = pathlib.Path(folder)
    models = [
      json.loads(x.read_text())['params_digest']
      for x in sorted(root.glob('*/summary.json'))
    ]
    keys = {
      x
      for path in root.glob('*/checkpoints/island_*/**/_METADATA')
      for x in json.loads(path.read_text())['tree_metadata']
    }
    merges = [
      [line['t_s'] * is_virtual, line['fragment'], line['inputs'] * is_virtual]
      for path in sorted(root.glob('*/tape/syncer.jsonl'))
      for line in map(json.loads, path.read_text().splitlines())
      if line['kind'] == 'merge'
    ]
  return losses, models, _digest(str(sorted(keys))), _digest(str(merges))


def _is_reproducible(seed):
  stages = programs.draw(seed)['stages']
  return all(
    programs.is_reproducible(x) and not x.get('by_release') for x in stages
  )


if __name__ == '__main__':
  atomic_cache.install()
  for seed in itertools.islice(
    filter(_is_reproducible, itertools.count()), int(sys.argv[1])
  ):
    print(seed, *of_program(programs.draw(seed)), flush=True)
    if seed % 20 == 19:
      jax.clear_caches()
  for module in pkgutil.iter_modules(builtin.__path__):
    print(module.name, of_step(module.name), flush=True)
