"""Prints digests that a change of structure must keep. Compare two commits' output.

  python -m tests.generated.digests 200

They are those of each shipped config's lowered step, and of the final parameters, the
checkpoint keys and the merges of this many reproducible programs.

  python -m tests.generated.digests 40 --release=0e846b4b

This trains that many programs in virtual time or as one program, with today's package
and with the release's. It exits with 1 unless all their parameters are equal, or have
a relative distance of at most `--within`.
"""

import argparse
import collections
import contextlib
import hashlib
import itertools
import json
import pathlib
import pkgutil
import sys
import tempfile

from tests import conftest  # noqa: F401  It sets the compiler up as the tests do.

# isort: split
import jax
import numpy as np

import diloco_jax
from diloco_jax.config import builtin
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from tests import releases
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
    return _digest(trainer.train_step.trace(batch).lower().as_text())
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


def parameters_of(program):
  """Returns each stage's status, and the values of each saved model."""
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    statuses = [x['status'] for x in running.run(program)]
    models = []
    for saved in sorted(pathlib.Path().glob('*/model')):
      model = running.load(program, saved.parent)
      leaves = jax.tree.leaves((model.params, model.state))
      models.append([y for x in leaves for y in np.ravel(x).tolist()])
  return {'statuses': statuses, 'models': models}


def _distance(now, then):
  """Returns the largest relative distance of two models, in the L2 norm."""
  shapes = [(x['statuses'], [*map(len, x['models'])]) for x in (now, then)]
  if shapes[0] != shapes[1]:
    return np.inf
  pairs = zip(now['models'], then['models'], strict=True)
  found = (
    np.linalg.norm(np.subtract(x, y)) / np.linalg.norm(y) for x, y in pairs
  )
  return np.max([0, *found])


def _compare(count, release, is_built_in, within):
  """Returns how many programs differ. A refused one does not add to the count."""
  trained, differing = collections.Counter(), 0
  for seed in filter(_is_reproducible, itertools.count()):
    program = programs.draw(seed)
    if programs.uses_real_time(program) or (
      is_built_in and not program['config']
    ):
      continue
    now = parameters_of(program)
    then = releases.call(release, parameters_of, program)
    runtime = program['stages'][0]['runtime']
    distance = _distance(now, then)
    differing += not distance <= within
    print(seed, runtime, now['statuses'], f'{distance:.1e}', flush=True)
    trained[runtime] += bool(now['models'])
    if trained.total() >= count:
      break
  print(f'Programs trained: {dict(trained)}. {differing} differ.')
  return differing


def _print_digests(count):
  for seed in itertools.islice(
    filter(_is_reproducible, itertools.count()), count
  ):
    print(seed, *of_program(programs.draw(seed)), flush=True)
    if seed % 20 == 19:
      jax.clear_caches()
  for module in pkgutil.iter_modules(builtin.__path__):
    print(module.name, of_step(module.name), flush=True)


def main():
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('count', type=int, help='The number of programs.')
  parser.add_argument('--release', help='The commit to compare with.')
  parser.add_argument(
    '--built_in', action='store_true', help='Compare only built-in tasks.'
  )
  parser.add_argument(
    '--within', type=float, default=0, help='The distance that is allowed.'
  )
  args = parser.parse_args()
  if args.release:
    return int(
      _compare(args.count, args.release, args.built_in, args.within) > 0
    )
  _print_digests(args.count)
  return 0


if __name__ == '__main__':
  sys.exit(main())
