"""Any tree in any ordinary directory reads back bit for bit."""

import collections
import contextlib
import dataclasses
import os
import pathlib
import random
import tracemalloc
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest

from diloco_jax.errors import UserError
from diloco_jax.host.fs import folders
from diloco_jax.island.checkpoints import Keeper
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island.state import Checkpoint
from diloco_jax.storage import arrays
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.syncer import snapshots
from diloco_jax.syncer.store import Piece
from tests.storage.reading import newest

DIRECTORIES = (
  'sweep[3]', 'a*b', 'what?', 'with space', '50%25', '#1', '12:30:', 'it\'s "so"',
  'Θ-läuft', '{a,b}', '$HOME', '~', 'a|b', 'a.orbax-checkpoint-tmp',
)  # fmt: skip
KEYS = (
  'a', 'b', 'a.b', 'a/b', '0', '1', '', '.', '..', '/a', 'a/', 'A', 'ü', ' ',
  'mlp/~/linear_0', 'embed[0::16]', '.zarray', "'", 'x' * 300, 'new\nline',
)  # fmt: skip
SHAPES = ((), (1,), (0,), (3, 0), (5,), (7, 9), (2, 3, 11))
DTYPES = (np.float32, jnp.bfloat16, np.float16, np.int32, np.bool_)
MACHINE = Checkpoint(3, 0, 3, (), (), (), (), island=0, incarnation=1)

Pair = collections.namedtuple('Pair', ['a', 'b'])


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Layer:
  a: object
  b: object


def random_array(rng):
  values = np.random.default_rng(rng.getrandbits(32))
  x = np.asarray(9 * values.normal(size=rng.choice(SHAPES)))
  x = x.astype(rng.choice(DTYPES))
  return jnp.asarray(x) if rng.random() < 0.5 else x


def random_tree(rng, depth=3):
  if depth == 0:
    return random_array(rng)

  def child():
    return random_tree(rng, rng.randrange(depth))

  return rng.choice(
    [
      lambda: {key: child() for key in rng.sample(KEYS, 4)},
      lambda: {key: child() for key in rng.sample(KEYS, 2)},
      lambda: {key: child() for key in rng.sample(range(12), 2)},
      lambda: [child(), None, child()],
      lambda: (child(), {}, (), []),
      lambda: Pair(child(), child()),
      lambda: Layer(child(), child()),
    ]
  )()


def cases():
  one, two = np.ones(2, np.float32), np.full(2, 2, np.float32)
  trees = [
    one,
    {'a.b': one, 'a': {'b': two}},
    {'a/b': one, 'a': {'b': two}},
    {'a': one, 'a/': two, 'a/0': -one},
  ]
  trees += [random_tree(random.Random(seed)) for seed in range(24)]
  return [
    (f'_{k}', tree, DIRECTORIES[k % len(DIRECTORIES)])
    for k, tree in enumerate(trees)
  ]


class RoundTripTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.root = pathlib.Path(self.create_tempdir().full_path)

  def assertSame(self, got, wanted):
    self.assertEqual(jax.tree.structure(got), jax.tree.structure(wanted))
    for x, y in zip(jax.tree.leaves(got), jax.tree.leaves(wanted), strict=True):
      self.assertEqual((x.shape, x.dtype), (y.shape, y.dtype))
      self.assertEqual(np.asarray(x).tobytes(), np.asarray(y).tobytes())

  def checkpoints(self, folder):
    return Checkpoints(folder, owner={}, keep=1, on_skip=self.fail)

  @parameterized.named_parameters(cases())
  @pytest.mark.integration
  def test_model_snapshot_and_island_checkpoint(self, tree, directory):
    self.enter_context(mock.patch.object(arrays, 'CHUNK_BYTES', 100))
    folder = self.root / directory
    folder.mkdir()
    parameters.check_location(folder)
    parameters.save(folder / 'model', tree)
    self.assertSame(parameters.load(folder / 'model', tree), tree)
    # Orbax reads the same values, if not the same types of containers.
    by_orbax = jax.tree.leaves(parameters.load(folder / 'model'))
    self.assertCountEqual(
      [np.asarray(x).tobytes() for x in by_orbax],
      [np.asarray(x).tobytes() for x in jax.tree.leaves(tree)],
    )

    fragment = jax.device_get(named.named(tree))
    of_syncer = self.checkpoints(folder / 'syncer')
    held = ((m.Version(1, 2), 'digest'),)
    self.assertTrue(
      snapshots.save(of_syncer, held, [Piece(fragment, tree, {})])
    )
    (piece,) = next(of_syncer.usable(snapshots.verified)).pieces
    self.assertSame(piece.theta, fragment)
    self.assertSame(named.restored(tree, piece.outer), tree)

    keeper, told = Keeper(self.checkpoints(folder / 'island')), []
    keeper.save(MACHINE, tree, tree, [fragment], told.append)
    keeper.close()
    self.assertEqual(told, [True])
    found = keeper.restore(tree, tree, on_devices=True)
    self.assertSame(
      (found.params, found.extra, found.anchors), (tree, tree, [fragment])
    )

  def test_relative_paths_and_symbolic_links(self):
    tree = {'w': np.arange(3.0)}
    (self.root / 'disk' / 'model').mkdir(parents=True)
    (self.root / 'run').mkdir()
    (self.root / 'run' / 'model').symlink_to(self.root / 'disk' / 'model')
    with contextlib.chdir(self.root / 'disk'):
      parameters.save(pathlib.Path('../run/model'), tree)
      self.checkpoints(pathlib.Path('../run/c')).save({'g': tree}, {})
    self.assertTrue((self.root / 'run' / 'model').is_symlink())
    self.assertSame(parameters.load(self.root / 'disk' / 'model', tree), tree)
    saved = newest(self.checkpoints(self.root / 'run' / 'c'))
    self.assertSame(saved.arrays['g'], tree)

  @parameterized.parameters('run.__lock', 'back\\slash', 'gs:')
  def test_a_directory_that_cannot_hold_arrays_is_refused(self, directory):
    folder = self.root / directory
    folder.mkdir()
    with self.assertRaisesRegex(UserError, 'cannot hold arrays'):
      parameters.check_location(folder)
    self.assertEqual(list(self.root.rglob('*')), [folder])

  def test_orbax_restores_the_model_into_its_own_tree(self):
    tree = {'a/b': Pair(jnp.ones((2, 3)), None), 'c': [jnp.arange(2.0), {}]}
    parameters.save(self.root / 'model', tree)
    with ocp.StandardCheckpointer() as orbax:
      self.assertSame(orbax.restore(self.root / 'model', tree), tree)

  @parameterized.parameters('plain', 'sweep[3]')
  def test_a_model_that_orbax_wrote_is_read(self, directory):
    tree = {'a.b': Pair(np.ones((2, 3)), None), 'c': {4: jnp.zeros(2)}}
    with ocp.StandardCheckpointer() as orbax:
      orbax.save(self.root / directory / 'model', tree)
    self.assertSame(
      parameters.load(self.root / directory / 'model', tree), tree
    )

  def test_other_names_or_shapes_are_named(self):
    parameters.save(self.root / 'model', {'a': np.ones(2), 'b': np.ones(2)})
    with self.assertRaisesRegex(ValueError, r"\['b'\] differ"):
      parameters.load(self.root / 'model', {'a': np.ones(2)})
    with self.assertRaisesRegex(ValueError, r'b is \(2,\), expected \(3,\)'):
      parameters.load(self.root / 'model', {'a': np.ones(2), 'b': np.ones(3)})

  def test_a_model_that_does_not_read_back_replaces_nothing(self):
    old, write = {'w': np.ones(100_000)}, arrays.Folder.write
    parameters.save(self.root / 'model', old)

    def spoil(folder, sources):
      digests = write(folder, sources)
      folder.open('w').store[5].write(7.0).result()
      return digests

    with (
      mock.patch.object(arrays.Folder, 'write', spoil),
      self.assertRaisesRegex(ValueError, 'altered'),
    ):
      parameters.save(self.root / 'model', {'w': np.zeros(100_000)})
    self.assertSame(parameters.load(self.root / 'model', old), old)
    self.assertEqual(os.listdir(self.root), ['model'])

  def test_a_crash_between_two_renames_leaves_the_old_model(self):
    old, new = {'w': np.ones(2)}, {'w': np.zeros(2)}
    parameters.save(self.root / 'model', old)
    rename = pathlib.Path.rename

    def crash(path, target):
      if path.suffix == '.partial':
        raise SystemExit
      rename(path, target)

    self.enter_context(
      mock.patch.object(folders, '_exchange', return_value=False)
    )
    with (
      mock.patch.object(pathlib.Path, 'rename', crash),
      self.assertRaises(SystemExit),
    ):
      parameters.save(self.root / 'model', new)
    self.assertSame(parameters.load(self.root / 'model', old), old)
    parameters.save(self.root / 'model', new)
    self.assertSame(parameters.load(self.root / 'model', old), new)
    self.assertEqual(os.listdir(self.root), ['model'])

  def test_saving_makes_no_copy_of_an_array(self):
    self.enter_context(mock.patch.object(arrays, 'CHUNK_BYTES', 1 << 18))
    tree = {'w': np.ones((2048, 2048), np.float32)}
    parameters.save(self.root / 'first', {'w': np.ones(1)})
    tracemalloc.start()
    self.addCleanup(tracemalloc.stop)
    parameters.save(self.root / 'model', tree)
    self.checkpoints(self.root / 'c').save({'g': tree}, {})
    self.assertLess(tracemalloc.get_traced_memory()[1], tree['w'].nbytes / 8)


if __name__ == '__main__':
  absltest.main()
