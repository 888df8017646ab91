"""Images with labels: scikit-learn's digits, or files that the user has.

Shapes in names: N images, B images in a batch, S rows and columns.
"""

from collections.abc import Iterator
import functools
import gzip
import pathlib
from typing import Any, NamedTuple

import numpy as np

from diloco_jax.data import samples
from diloco_jax.data.options import ImageOptions as ImageOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

FOLDS = 5  # of a set that has no held-out part of its own
CIFAR_BYTES = 1 + 3 * 32 * 32  # a label, then red, green and blue
_FILES = (
  "a folder with CIFAR-10's binary files (data_batch_1.bin ..., "
  "test_batch.bin) or MNIST's (train-images-idx3-ubyte ..., also .gz)"
)


class Images(NamedTuple):
  """One part of a set."""

  pixels: np.ndarray  # [N, rows, columns, 1 or 3] uint8
  labels: np.ndarray  # [N] int32


def _digits(fold: int) -> tuple[Images, Images]:
  """1,797 digits of 8 x 8, from scikit-learn (the extra `vision`)."""
  try:
    from sklearn import datasets
  except ImportError as e:
    problem = Problem(
      'data.path', "''", "scikit-learn, for its digits, or a folder's path",
      "pip install 'diloco_jax[vision]'",
    )  # fmt: skip
    raise UserError([problem]) from e
  found = datasets.load_digits()
  pixels = np.round(found.images * (255 / 16)).astype(np.uint8)[..., None]
  order = np.random.default_rng(0).permutation(len(pixels))
  held_out = np.arange(len(pixels)) % FOLDS == fold
  every = Images(pixels[order], found.target[order].astype(np.int32))
  return _where(every, ~held_out), _where(every, held_out)


def _where(images: Images, chosen: np.ndarray) -> Images:
  return Images(images.pixels[chosen], images.labels[chosen])


def _read(folder: pathlib.Path, name: str) -> bytes:
  """A file, packed or not. Raises UserError where there is none."""
  plain, packed = folder / name, folder / f'{name}.gz'
  try:
    if plain.exists():
      return plain.read_bytes()
    return gzip.decompress(packed.read_bytes())
  except (OSError, EOFError, ValueError) as e:
    raise _wrong(folder, name, str(e)) from e


def _wrong(folder: pathlib.Path, name: str, got: str) -> UserError:
  return UserError(
    [Problem(f'data.path={folder}', f'{name}: {got}', _FILES, '')]
  )


def _cifar(folder: pathlib.Path, names: list[str]) -> Images:
  parts = []
  for name in names:
    data = np.frombuffer(_read(folder, name), np.uint8)
    if not len(data) or len(data) % CIFAR_BYTES:
      raise _wrong(folder, name, f'{len(data)} bytes are no whole images')
    parts.append(data.reshape(-1, CIFAR_BYTES))
  rows = np.concatenate(parts)
  pixels = rows[:, 1:].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1)
  return Images(np.ascontiguousarray(pixels), rows[:, 0].astype(np.int32))


def _idx(folder: pathlib.Path, name: str, rank: int) -> np.ndarray:
  """An array in the form of MNIST's files: its shape, then bytes."""
  data = _read(folder, name)
  begin = 4 + 4 * rank
  if data[:4] != bytes((0, 0, 8, rank)) or len(data) < begin:
    raise _wrong(folder, name, f'no IDX file of bytes with {rank} dimensions')
  shape = np.frombuffer(data, '>u4', rank, 4).astype(int)
  if len(data) - begin != np.prod(shape):
    raise _wrong(folder, name, f'{len(data) - begin} bytes for {tuple(shape)}')
  return np.frombuffer(data, np.uint8, offset=begin).reshape(shape)


def _mnist(folder: pathlib.Path, part: str) -> Images:
  pixels = _idx(folder, f'{part}-images-idx3-ubyte', 3)[..., None]
  labels = _idx(folder, f'{part}-labels-idx1-ubyte', 1).astype(np.int32)
  if len(pixels) != len(labels) or not len(pixels):
    raise _wrong(folder, part, f'{len(pixels)} images, {len(labels)} labels')
  return Images(pixels, labels)


@functools.lru_cache(maxsize=2)
def load(path: str, fold: int) -> tuple[Images, Images]:
  """What is trained on, and what is held out.

  Args:
    path: see ImageOptions.
    fold: likewise; sets with a held-out part of their own do not use it.

  Raises:
    UserError: nothing of that kind is there.
  """
  if not path:
    return _digits(fold)
  folder = pathlib.Path(path).expanduser()
  if (folder / 'test_batch.bin').exists():
    names = [f'data_batch_{k}.bin' for k in range(1, 6)]
    return _cifar(folder, names), _cifar(folder, ['test_batch.bin'])
  if any(folder.glob('t10k-images-idx3-ubyte*')):
    return _mnist(folder, 'train'), _mnist(folder, 't10k')
  got = 'neither of them' if folder.is_dir() else 'no folder'
  raise UserError([Problem(f'data.path={path}', got, _FILES, '')])


class Enlarged:
  """Images of S x S with three channels, mean 0 and deviation 1."""

  def __init__(self, images: Images, size: int, like: Images):
    """like: what mean and deviation are taken from."""
    self._images = images
    values = like.pixels.reshape(-1, like.pixels.shape[-1]) / np.float32(255)
    # In f64: a sum of so many values in f32 would stop to grow.
    self._mean = values.mean(0, dtype=np.float64)
    self._deviation = np.maximum(values.std(0, dtype=np.float64), 1e-3)
    rows, columns = images.pixels.shape[1:3]
    self._rows = np.arange(size) * rows // size
    self._columns = np.arange(size) * columns // size

  def __len__(self) -> int:
    return len(self._images.labels)

  def __getitem__(self, index: int) -> dict[str, Any]:
    pixels = self._images.pixels[int(index)][self._rows][:, self._columns]
    scaled = (pixels / np.float32(255) - self._mean) / self._deviation
    image = np.broadcast_to(scaled, (*scaled.shape[:2], 3)).astype(np.float32)
    return {'image': image, 'label': self._images.labels[int(index)]}


def _batch(rows: list[dict[str, Any]], size: int) -> dict[str, np.ndarray]:
  """[B, S, S, 3] f32, [B] int32, [B] bool; filled up with masked images."""
  missing = size - len(rows)
  filled = [*rows, *[rows[0]] * missing]
  return {
    'image': np.stack([row['image'] for row in filled]),
    'label': np.array([row['label'] for row in filled], np.int32),
    'mask': np.arange(size) < len(rows),
  }


def training(
  options: ImageOptions, lease: samples.Lease, seed: int
) -> Iterator[dict[str, np.ndarray]]:
  """Batches of a lease, every epoch in another order."""
  train, _ = load(options.path, options.fold)
  source = Enlarged(train, options.size, train)
  return samples.Batches(
    source,
    options.batch,
    lease,
    seed,
    functools.partial(_batch, size=options.batch),
  )


def held_out(options: ImageOptions) -> Iterator[dict[str, np.ndarray]]:
  """Batches of all held-out images, once, in a fixed order."""
  train, test = load(options.path, options.fold)
  source = Enlarged(test, options.size, train)
  for first in range(0, len(source), options.batch):
    last = min(first + options.batch, len(source))
    yield _batch([source[k] for k in range(first, last)], options.batch)
