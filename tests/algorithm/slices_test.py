"""Large tensors are split across fragments."""

import math

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import slices


def shaped(tree):
  return jax.tree.map(
    lambda shape: jax.ShapeDtypeStruct(shape, np.float32),
    tree,
    is_leaf=lambda x: isinstance(x, tuple),
  )


def layer(width, mlp, kv, stack=()):
  shapes = {
    'query': (width, width), 'key': (width, kv), 'value': (width, kv),
    'output': (width, width), 'w1': (width, mlp), 'w2': (mlp, width),
    'w3': (width, mlp), 'norm': (width,),
  }  # fmt: skip
  return {name: stack + shape for name, shape in shapes.items()}


def stacked_llama(depth, width, mlp, vocab):
  return shaped({
    'embed': (vocab, width),
    'lm_head': (width, vocab),
    'layers': layer(width, mlp, width, (depth,)),
    'norm': (width,),
  })  # fmt: skip


SMOLLM2 = shaped({
  'embed': (49152, 576),
  'layers': [layer(576, 1536, 192) for _ in range(30)],
  'norm': (576,),
})  # fmt: skip


def imbalance(part):
  return max(part.sizes) / np.mean(part.sizes)


def random_values(shapes, seed):
  rng = np.random.default_rng(seed)
  return jax.tree.map(lambda x: rng.standard_normal(x.shape, x.dtype), shapes)


class LayoutTest(parameterized.TestCase):
  @parameterized.named_parameters(
    ('smollm2', SMOLLM2),
    ('llama_7b', stacked_llama(32, 4096, 11008, 32000)),
    ('odd_sizes', stacked_llama(30, 576, 1536, 50257)),
    ('two_layers', stacked_llama(2, 64, 176, 256)),
    ('one_matrix', shaped({'kernel': (2048, 2048)})),
    ('convolution', shaped({'kernel': (3, 3, 512, 512), 'bias': (512,)})),
  )
  def test_24_fragments_are_even(self, shapes):
    part = A.partition(shapes, 24, split=True)
    self.assertLessEqual(imbalance(part), 1.25)
    self.assertEqual(
      sum(part.sizes), sum(x.size for x in jax.tree.leaves(shapes))
    )

  def test_only_the_embedding_of_smollm2_is_split(self):
    self.assertGreater(imbalance(A.partition(SMOLLM2, 24)), 5)
    part = A.partition(SMOLLM2, 24, split=True)
    self.assertEqual({x.tensor for x in part.slices.values()}, {'embed'})
    self.assertTrue(all(part.is_embedding[name] for name in part.slices))

  def test_the_layers_of_a_deep_stack_stay_whole(self):
    part = A.partition(stacked_llama(32, 4096, 11008, 32000), 24, split=True)
    for name in part.stacked & part.slices.keys():
      self.assertEqual(math.prod(part.slices[name].steps[1:]), 1)

  @parameterized.parameters('sequential', 'strided')
  def test_strategies_keep_numbered_layers_together(self, strategy):
    part = A.partition(SMOLLM2, 6, strategy, split=True)
    for depth in range(30):
      holders = [x for x in part.names if f'layers/{depth}/w1' in x]
      self.assertIn(f'layers/{depth}/query', holders[0])
    self.assertLessEqual(imbalance(part), 1.25)

  def test_small_and_even_models_keep_their_layout(self):
    small = shaped({'embed': (256, 64), 'layers': [layer(64, 176, 64)] * 2})
    for shapes, count in ((small, 12), (SMOLLM2, 2)):
      self.assertEqual(
        A.partition(shapes, count, split=True).fingerprint,
        A.partition(shapes, count).fingerprint,
      )

  @parameterized.named_parameters(
    ('subtree', {'h/a': (4, 8, 8), 'h/b': (4, 8), 'c': (4, 8)}, 'h/a h/b'),
    ('linen_scan', {'s/Dense_0/k': (4, 8, 9), 's/Dense_0/b': (4, 9)},
     's/Dense_0/k s/Dense_0/b'),
    ('top_level', {'w': (4, 8, 8), 'g': (4, 8), 'embed': (9, 8)}, 'w g'),
    ('named', {'blocks/w': (4, 8, 8), 'query/kernel': (8, 2, 4)}, 'blocks/w'),
    ('convolutions', {'b/c1': (3, 3, 8, 8), 'b/c2': (3, 3, 8, 8)}, ''),
    ('experts', {'e/up': (4, 8, 9), 'e/down': (4, 9, 8), 'e/router': (8, 4)},
     ''),
    ('positions', {'pos': (1, 16, 8), 'cls': (1, 8)}, ''),
  )  # fmt: skip
  def test_stacks_are_recognized(self, shapes, expected):
    self.assertEqual(slices.stacked_tensors(shapes), set(expected.split()))


class ValuesTest(parameterized.TestCase):
  @parameterized.parameters(range(20))
  def test_fragments_cover_every_element_once(self, seed):
    rng = np.random.default_rng(seed)
    depth, width, mlp, vocab = map(int, rng.integers(2, [9, 40, 90, 500]))
    shapes = stacked_llama(depth, width, mlp, vocab)
    most = A.fragments_max(shapes, split=True)
    count = most if seed % 4 == 0 else int(rng.integers(1, min(most, 24) + 1))
    part = A.partition(shapes, count, split=True)
    self.assertTrue(all(part.sizes))
    params = random_values(shapes, seed)
    fragments = [part.take(params, p) for p in range(count)]
    built = shapes
    for p, values in enumerate(fragments):
      self.assertEqual(part.take(shapes, p), part.specs(p))
      built = part.put(built, p, values)
    for result in (built, part.assemble(shapes, fragments)):
      jax.tree.map(np.testing.assert_array_equal, result, params)

  def test_device_arrays_give_what_host_arrays_give(self):
    shapes = stacked_llama(6, 8, 64, 301)
    part = A.partition(shapes, 12, split=True)
    old, new = random_values(shapes, 0), random_values(shapes, 1)
    for p in (0, 5, 11):
      values = part.take(new, p)
      on_device = jax.jit(part.take, static_argnums=1)(new, p)
      jax.tree.map(np.testing.assert_array_equal, on_device, values)
      jax.tree.map(
        np.testing.assert_array_equal,
        jax.jit(part.put, static_argnums=1)(old, p, values),
        part.put(old, p, values),
      )

  def test_rda_merges_a_stack_as_it_merges_separate_layers(self):
    rng = np.random.default_rng(0)
    # The layers differ in scale, so one norm for all of them would show.
    scales = np.float32([[1, 100, 0], [100, 1, 0]])[:, :, None, None]
    deltas = scales * rng.standard_normal((2, 3, 4, 5), np.float32)
    tx = A.outer_optimizer(1.0, 0.0)
    theta = {'w': jnp.zeros((3, 4, 5))}
    merged, _ = A.make_merge(tx, {}, stacked={'w'})(
      theta, tx.init(theta), [{'w': x} for x in deltas], jnp.array([1.0, 3.0])
    )
    for k in range(3):
      expected = A.radial_directional_mean(list(deltas[:, k]), [1.0, 3.0])
      np.testing.assert_allclose(-merged['w'][k], expected, rtol=1e-5)


if __name__ == '__main__':
  absltest.main()
