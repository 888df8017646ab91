"""Settings of the datasets of the built-in tasks."""

from collections.abc import Iterable
import dataclasses
import re
import shlex
from typing import NamedTuple

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.migrations import readers
from diloco_jax.options import ADJUSTABLE
from diloco_jax.options import CHANGEABLE
from diloco_jax.options import COUNT
from diloco_jax.options import ISLAND
from diloco_jax.options import OFF_OR_COUNT
from diloco_jax.options import POSITIVE
from diloco_jax.options import POSITIVE_SHARE
from diloco_jax.options import Range
from diloco_jax.options import setting

# The settings that describe one source, which a mixture sets for each.
SOURCE_SETTINGS = ('field', 'eval_path', 'split', 'limit', 'token_dtype')
# As `eval_path`: nothing is trained on, and no part of a file is split off.
EVERYTHING = ':all'
MANIFEST = 'token_manifest.json'  # It marks the output of `tokenize`.
_CORPUS = 'data.path or data.mixture'
_TOKEN_DTYPES = ('', 'uint8', 'uint16', 'uint32', 'int32', 'int64')

_SKIP_STEPS = (
  'A branch leaves out the rows that its parent trained on in this many global '
  'steps after the branch point.'
)
_FIRST_SHARDS = (
  'Set by a resume that adds data shards: their number at the start of the '
  'run, which determines the order of the samples.'
)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DataOptions:
  """The text corpus and its batches."""

  path: str = setting(
    '',
    'A file, folder or glob, a gs:// or s3:// URL, hf:NAME, tfds:NAME or the '
    'output of `tokenize`. If empty, the source of the Python standard '
    'library.',
    scope=ISLAND,
  )
  mixture: str = setting(
    '',
    "Several sources in place of data.path, as in '3 web/, 1 code/ "
    "field=content'. Commas or line breaks separate the sources.",
    scope=ISLAND,
  )
  eval_path: str = setting(
    '',
    'The held-out data. If empty, the validation or test files in data.path, '
    'or else a part of its documents.',
    scope=ISLAND,
    needs=_CORPUS,
  )
  field: str = setting(
    '',
    'The field or column that holds the text or the messages, in any letter '
    'case, or QUESTION+ANSWER. If empty, `text` or the fields of chat data. A final '
    '`@label` leaves out conversations whose label is 0.',
    scope=ISLAND,
    needs=_CORPUS,
  )
  split: str = setting(
    '',
    'The split of the corpus to train on. If empty, `train`.',
    scope=ISLAND,
    needs=_CORPUS,
  )
  limit: int = setting(
    0,
    'The number of training documents to read; 0 reads all.',
    scope=ISLAND,
    needs=_CORPUS,
  )
  token_dtype: str = setting(
    '',
    'The type of the ids in token files without a header. If empty, it '
    'is inferred.',
    _TOKEN_DTYPES,
    scope=ISLAND,
    needs=_CORPUS,
  )
  cache_dir: str = setting(
    '',
    'The folder of the token cache. If empty, diloco_jax in the cache folder '
    'of the user.',
    scope=ISLAND,
    needs=_CORPUS,
  )
  cache_gib: float = setting(
    16.0,
    'The disk space in GiB for local copies of remote token shards.',
    POSITIVE,
    scope=ISLAND,
  )
  reader: int = setting(
    readers.NEWEST,
    'The version of the file formats, held-out split and sample order.',
    is_recorded=True,
  )
  tokenizer: str = setting(
    '',
    'A sentencepiece or tokenizers file, a Hugging Face model folder, hf:NAME or '
    '`bytes`. If empty, that of init_from or of a token folder, or else bytes.',
  )
  sequence: int = setting(128, 'Sequence length in tokens.', COUNT)
  batch: int = setting(
    8, 'Sequences per inner step and island.', COUNT, scope=ISLAND
  )
  workers: int = setting(
    0,
    "Processes that prefetch batches; 0 loads them in the island's process.",
    scope=ISLAND,
    runtimes='not virtual',
  )
  stall_s: float = setting(
    10.0,
    'Seconds without a batch before a worker is replaced.',
    POSITIVE,
    scope=ISLAND,
    needs='data.workers',
    runtimes='not virtual',
  )
  first_shards: int = setting(0, _FIRST_SHARDS, scope=ADJUSTABLE)
  skip_steps: int = setting(0, _SKIP_STEPS, needs='branch_from')
  mask_documents: bool = setting(
    False,
    'Keep tokens from attending to other documents in their sequence.',
  )
  end_token: int = setting(
    -1,
    "The id of the token that ends a document; -1 means the tokenizer's "
    'end-of-text token.',
    OFF_OR_COUNT,
    needs='data.mask_documents or data.path or data.mixture',
  )
  chat_template: str = setting(
    '',
    'The template of chat data: chatml, a Jinja file, a model folder, hf:NAME or the '
    "text itself. If empty, the tokenizer's.",
  )
  skip_unusable: bool = setting(
    False,
    'Leave out unreadable records, up to 1% of all, and conversations with '
    'malformed tool calls or with answers that the template drops.',
    scope=ADJUSTABLE,
    fallback=False,
  )
  epochs: float = setting(
    0.0,
    "Passes over each site's data. If set, it replaces `steps`.",
    scope=CHANGEABLE,
  )

  @property
  def reading(self) -> readers.Reading:
    """How the run turns files into tokens."""
    return readers.of(self.reader)


class Source(NamedTuple):
  """One source of training text."""

  name: str  # Unique within a mixture; empty without a mixture.
  # The share of the samples. The weights sum to 1, and 0 only evaluates.
  weight: float
  options: DataOptions  # The options of this source alone, without a mixture.


def sources(data: DataOptions) -> tuple[Source, ...]:
  """Returns the sources of `data.mixture`, or else the one of `data.path`.

  A source of a mixture is written as `WEIGHT PATH [KEY=VALUE ...]`, with quotes
  as in a shell. A key is `name` or one of SOURCE_SETTINGS, whose values in
  `data` are the defaults.

  Raises:
    UserError: If the mixture is malformed.
  """
  if not data.mixture:
    return (Source('', 1.0, data),)
  try:
    found = [_source(words, data) for words in _entries(data.mixture)]
    if not found:
      raise ValueError('no source')
    if not any(x.weight for x in found):
      raise ValueError('weights whose sum is not a positive number')
    names = [x.name for x in found]
    if repeated := sorted({x for x in names if names.count(x) > 1}):
      raise ValueError(f'two sources named {repeated[0]}; set name= for one')
  except ValueError as e:
    problem = Problem(
      'data.mixture',
      str(e),
      'WEIGHT PATH [KEY=VALUE ...] for each source, with commas between them',
      "for example '3 web/, 1 code/ field=content name=python'",
    )
    raise UserError([problem]) from e
  total = sum(x.weight for x in found)
  return tuple(x._replace(weight=x.weight / total) for x in found)


def to_mixture(mixed: Iterable[Source], data: DataOptions) -> str:
  """Returns the value of `data.mixture` for which `sources` gives `mixed`."""
  entries = []
  for name, weight, own in mixed:
    words = [repr(weight), own.path]
    if name != _default_name(own.path):
      words.append(f'name={name}')
    words += [
      f'{key}={getattr(own, key)}'
      for key in SOURCE_SETTINGS
      if getattr(own, key) != getattr(data, key)
    ]
    entries.append(' '.join(map(_quote, words)))
  return ', '.join(entries)


def _quote(word: str) -> str:
  quoted = shlex.quote(word)
  return f"'{word}'" if ',' in word and quoted == word else quoted


def _entries(mixture: str) -> list[list[str]]:
  """Returns the words of each source of a mixture."""
  shlex.split(mixture)  # Raises ValueError if a quote is not closed.
  entries = re.findall(r"""(?:"[^"]*"|'[^']*'|[^,\n])+""", mixture)
  return [words for entry in entries if (words := shlex.split(entry))]


def _source(words: list[str], data: DataOptions) -> Source:
  entry = shlex.join(words)
  try:
    weight, path = float(words[0]), words[1]
  except (ValueError, IndexError):
    raise ValueError(f'{entry}, which is not a weight and a path') from None
  if weight and not POSITIVE.holds(weight):
    raise ValueError(f'{entry}, whose weight is not a positive number or 0')
  own = {key: str(getattr(data, key)) for key in SOURCE_SETTINGS}
  own['name'] = _default_name(path)
  for word in words[2:]:
    key, equals, value = word.partition('=')
    if not equals or key not in own:
      raise ValueError(f'{word}, which sets none of {", ".join(own)}')
    own[key] = value
  if not own['limit'].isdecimal():
    raise ValueError(f'{entry}, whose limit is not a number of documents')
  if own['token_dtype'] not in _TOKEN_DTYPES:
    allowed = ', '.join(_TOKEN_DTYPES[1:])
    raise ValueError(f'{entry}, whose token_dtype is not one of {allowed}')
  if not re.fullmatch(r'[\w-]+', own['name']):
    raise ValueError(f'{entry}, whose name is not letters, digits, _ and -')
  options = dataclasses.replace(
    data,
    path=path,
    mixture='',
    field=own['field'],
    eval_path=own['eval_path'],
    split=own['split'],
    limit=int(own['limit']),
    token_dtype=own['token_dtype'],
  )
  return Source(own['name'], weight, options)


def _default_name(path: str) -> str:
  """Returns the last part of a path that is no pattern, without extensions."""
  parts = [x for x in re.split('[/:]', path) if not re.search(r'[*?\[]', x)]
  stems = [x.lstrip('.~').partition('.')[0] for x in parts]
  stem = next((x for x in reversed(stems) if x), 'default')
  return re.sub(r'[^\w-]', '_', stem)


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
    runtimes='not virtual',
  )
  stall_s: float = setting(
    10.0,
    'Seconds without a batch before a worker is replaced.',
    POSITIVE,
    scope=ISLAND,
    needs='data.workers',
    runtimes='not virtual',
  )
  first_shards: int = setting(0, _FIRST_SHARDS, scope=ADJUSTABLE)
  skip_steps: int = setting(0, _SKIP_STEPS, needs='branch_from')
