"""Settings of the datasets of the built-in tasks."""

import dataclasses

from diloco_jax.options import COUNT
from diloco_jax.options import ISLAND
from diloco_jax.options import POSITIVE
from diloco_jax.options import POSITIVE_SHARE
from diloco_jax.options import Range
from diloco_jax.options import setting


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DataOptions:
  """The text corpus and its batches."""

  path: str = setting(
    '',
    'A text, JSONL or ArrayRecord file, a folder of them, hf:NAME or '
    'tfds:NAME. If empty, the source of the Python standard library.',
    scope=ISLAND,
  )
  tokenizer: str = setting(
    '',
    'A sentencepiece or tokenizers file, a Hugging Face model folder or '
    'hf:NAME. If empty, the tokenizer of init_from, or bytes.',
  )
  sequence: int = setting(128, 'Sequence length in tokens.', COUNT)
  batch: int = setting(
    8, 'Sequences per inner step and island.', COUNT, scope=ISLAND
  )
  workers: int = setting(
    0,
    "Processes that prefetch batches; 0 loads them in the island's process.",
    scope=ISLAND,
  )
  stall_s: float = setting(
    10.0,
    'Seconds without a batch before a worker is replaced.',
    POSITIVE,
    scope=ISLAND,
  )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MaskedDataOptions(DataOptions):
  """Text for masked language modeling."""

  chosen: float = setting(
    0.15, 'Fraction of the tokens that is masked and predicted.', POSITIVE_SHARE
  )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ImageOptions:
  """The image dataset and its batches."""

  path: str = setting(
    '',
    "A folder with CIFAR-10 or MNIST. If empty, scikit-learn's digits.",
    scope=ISLAND,
  )
  size: int = setting(
    32, 'Side length in pixels that images are enlarged to.', COUNT
  )
  fold: int = setting(
    0,
    'The fifth that is held out if the dataset has no test split.',
    Range(0, 4),
  )
  batch: int = setting(
    32, 'Images per inner step and island.', COUNT, scope=ISLAND
  )
  workers: int = setting(
    0,
    "Processes that prefetch batches; 0 loads them in the island's process.",
    scope=ISLAND,
  )
  stall_s: float = setting(
    10.0,
    'Seconds without a batch before a worker is replaced.',
    POSITIVE,
    scope=ISLAND,
  )
