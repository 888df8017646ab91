"""A state's record behaves as the named tuple that it is declared like."""

from collections.abc import Mapping
import pickle
from typing import NamedTuple

from absl.testing import absltest

from diloco_jax.protocol.immutable import Record


class Fast(Record):
  """With and without a default."""

  one: int
  other: Mapping[str, int] = {}


class Usual(NamedTuple):
  """The same, as a named tuple."""

  one: int
  other: Mapping[str, int] = {}


class RecordTest(absltest.TestCase):
  def test_is_made_and_replaced_as_usual(self):
    for args, kwargs in (((1,), {}), ((1, {'a': 2}), {}), ((), {'one': 3})):
      made, usual = Fast(*args, **kwargs), Usual(*args, **kwargs)
      self.assertEqual(repr(made), repr(usual).replace('Usual', 'Fast'))
      self.assertEqual(pickle.loads(pickle.dumps(made)), made)
      changed = made._replace(one=9)
      self.assertEqual(changed, Fast(9, usual.other))
      self.assertNotEqual(changed, made)
      self.assertEqual(made.one, usual.one)

  def test_knows_its_fields(self):
    for args, kwargs in (((), {}), ((1, {}, 3), {}), ((1,), {'third': 3})):
      with self.subTest(args=args), self.assertRaises(TypeError):
        Fast(*args, **kwargs)
    with self.assertRaises(AssertionError):
      Fast(1)._replace(third=3)

  def test_nothing_can_be_changed(self):
    made = Fast(1)
    with self.assertRaises(AttributeError):
      made.one = 2
    self.assertEqual(made, Fast(1))


if __name__ == '__main__':
  absltest.main()
