"""Sources of samples: anything with `__len__` and `__getitem__` is one.

These make one of arrays, files and data sets of other libraries, each of which
is imported here only, when it is asked for.
"""

from collections.abc import Callable, Iterable, Sequence
import pathlib
from typing import Any

import numpy as np

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError


class Arrays:
  """Arrays of one length: sample k has the k-th row of each, by its name."""

  def __init__(self, **arrays: Any):
    """Raises UserError where the lengths differ."""
    self._arrays = {name: np.asarray(x) for name, x in arrays.items()}
    lengths = {name: len(x) for name, x in self._arrays.items()}
    if len(set(lengths.values())) != 1:
      problem = Problem(
        'data', f'arrays of {lengths}', 'one length for all', ''
      )
      raise UserError([problem])

  def __len__(self) -> int:
    return len(next(iter(self._arrays.values())))

  def __getitem__(self, index: int) -> dict[str, np.ndarray]:
    return {name: x[index] for name, x in self._arrays.items()}

  @property
  def is_numeric(self) -> bool:
    """Whether all rows of each array are sure to have one shape and dtype."""
    dtypes = (x.dtype for x in self._arrays.values())
    return all(x.kind in 'biuf' and x.isnative for x in dtypes)

  def take(self, indices: Sequence[int]) -> dict[str, np.ndarray]:
    """Returns these samples as one batch."""
    chosen = np.array(indices)
    return {k: np.ascontiguousarray(x[chosen]) for k, x in self._arrays.items()}


def array_record(path: str | pathlib.Path) -> Any:
  """The records of an ArrayRecord file, as bytes."""
  from grain import python as grain

  return grain.ArrayRecordDataSource(str(path))


def hugging_face(name: str, config: str = '') -> Any:
  """The part `train` of a data set, by its name or the folder of a saved one.

  Samples are dicts; `.with_format('numpy')` makes their fields arrays.
  """
  return _of_library('hf', name, lambda: _hugging_face(name, config))


def _hugging_face(name: str, config: str) -> Any:
  import datasets

  if pathlib.Path(name).is_dir():
    found = datasets.load_from_disk(name)
    return found['train'] if isinstance(found, datasets.DatasetDict) else found
  return datasets.load_dataset(name, config or None, split='train')


def tfds(name: str, config: str = '') -> Any:
  """The part `train` of a TensorFlow data set; samples are dicts of arrays."""
  return _of_library('tfds', name, lambda: _tfds(name, config))


def _tfds(name: str, config: str, split: str = 'train') -> Any:
  import tensorflow_datasets

  full = f'{name}/{config}' if config else name
  return tensorflow_datasets.data_source(full, split=split)


def stream(kind: str, name: str, config: str, split: str) -> Iterable[object]:
  """The samples of a split of a data set, of the kind 'hf' or 'tfds'."""

  def load() -> Iterable[object]:
    if kind == 'tfds':
      return _tfds(name, config, split)
    import datasets

    return datasets.load_dataset(
      name, config or None, split=split, streaming=True
    )

  return _of_library(kind, name, load, split)


def _of_library(
  kind: str, name: str, load: Callable[[], Any], split: str = 'train'
) -> Any:
  """Raises UserError where the library is missing, or does not know it."""
  where = f'{kind}:{name}'
  try:
    return load()
  except ImportError as e:
    fix = f"pip install 'diloco_jax[{kind}]'"
    raise UserError([Problem(where, str(e), 'its library', fix)]) from e
  except Exception as e:  # the libraries raise all kinds
    got = f'{type(e).__name__}: {e}'.splitlines()[0]
    expected = f'the name or folder of a data set with a part "{split}"'
    raise UserError([Problem(where, got, expected, '')]) from e
