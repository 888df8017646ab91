"""Text as tokens and back: bytes, or what a tokenizer's file says."""

import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
import contextlib
import copy as copy_lib
import functools
import hashlib
import json
import pathlib
from typing import TYPE_CHECKING, Any, Protocol

from absl import logging

from diloco_jax.data import options
from diloco_jax.data.text import tokenizer_conversion
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub
from diloco_jax.host.fs import user_folders

if TYPE_CHECKING:  # Checking a configuration must not import NumPy.
  import numpy as np
  from numpy.typing import NDArray

BYTES = 'bytes'  # As `data.tokenizer`, it declares that token ids are bytes.
# An exported tokenizer has the digest of the one that it was made from.
SOURCE_KEY = 'diloco_jax_source'
# What ends a document, in the files of well-known models.
_ENDS = ('<|endoftext|>', '<|end_of_text|>', '</s>', '<eos>', '[SEP]')
_KINDS = (
  'a sentencepiece .model, a .json of the library tokenizers, a Hugging Face'
  ' model folder or hf:NAME'
)
# In a model folder, the first of these that exists defines the tokenizer.
_MAIN_FILES = ('tokenizer.json', 'tokenizer.model')
_CONFIG_FILES = ('special_tokens_map.json', 'tokenizer_config.json')
TEMPLATES = 'additional_chat_templates'
FOLDER_FILES = (
  *_MAIN_FILES, *_CONFIG_FILES, 'added_tokens.json', 'chat_template.jinja',
  'merges.txt', 'vocab.json', 'vocab.txt', 'chat_template.json', 'tekken.json',
  'tokenizer.*.json', 'tokenizer.model.v*', '*.tiktoken', f'{TEMPLATES}/*.jinja',
)  # fmt: skip
# The model type in CONFIG decides which class of tokenizer reads the others.
DEFINING_FILES = (*FOLDER_FILES, hub.CONFIG)
# Copies that stand in for tokenizers whose paths no longer exist.
_fallbacks: dict[str, pathlib.Path] = {}
_replacements: dict[str, list[pathlib.Path]] = {}  # Whether they exist or not.
# Token ids, and the span of characters that each stands for.
_Located = tuple[Sequence[int], Sequence[tuple[int, int]]]


class Tokenizer(Protocol):
  """Text to tokens 0 <= t < size, and back.

  An optional attribute `begin` lists the tokens that precede each document,
  and `added` maps the text of each added token to its id.
  """

  size: int
  end: int | None  # follows each document; None: nothing does

  def encode(self, texts: Sequence[str]) -> list[Sequence[int]]:
    """The tokens of each text, without those that mark begin and end."""
    ...

  def decode(self, tokens: Iterable[int]) -> str:
    """What cannot be read is replaced."""
    ...


class Bytes:
  """UTF-8: no file, no mistakes, 256 tokens."""

  size = 256
  end: int | None = None

  def encode(self, texts: Sequence[str]) -> list[Sequence[int]]:
    return [text.encode() for text in texts]

  def decode(self, tokens: Iterable[int]) -> str:
    return bytes(t for t in tokens if t < 256).decode(errors='replace')


class _SentencePiece:
  def __init__(self, path: str, config: Mapping[str, object] | None = None):
    import sentencepiece

    self._model = sentencepiece.SentencePieceProcessor(model_file=path)
    self.size = self._model.vocab_size()
    end = self._model.eos_id()
    self.end = end if end >= 0 else None
    if config is not None and config.get('add_bos_token', True):
      self.begin = [x for x in [self._model.bos_id()] if x >= 0]

  def encode(self, texts: Sequence[str]) -> list[Sequence[int]]:
    return self._model.encode(list(texts))

  def decode(self, tokens: Iterable[int]) -> str:
    return self._model.decode([int(t) for t in tokens if t < self.size])

  def pieces(self) -> list[str]:
    model = self._model
    return [
      '' if model.is_control(k) or model.is_unknown(k) else model.id_to_piece(k)
      for k in range(self.size)
    ]


class _HuggingFace:
  def __init__(
    self,
    path: str,
    config: Mapping[str, object] | None = None,
    converted: tokenizer_conversion.Converted | None = None,
  ):
    import tokenizers

    if converted is None:
      self._model = tokenizers.Tokenizer.from_file(path)
    else:
      self._model = tokenizers.Tokenizer.from_str(converted.serialized)
      self._model.encode_special_tokens = converted.splits_special
    self._model.no_truncation()
    self._model.no_padding()
    known = self._model.get_vocab(with_added_tokens=True)
    added = self._model.get_added_tokens_decoder()
    self.added = {x.content: k for k, x in added.items()}
    self.size = max(known.values(), default=-1) + 1
    self.end = next((known[name] for name in _ENDS if name in known), None)
    if converted is not None:
      self.begin = converted.begin
      self.end = self.end if converted.end is None else converted.end
    elif config is not None:
      end = config.get('eos_token')
      name = end.get('content') if isinstance(end, dict) else end
      self.end = known.get(name, self.end)
      self.begin = self.prepended()  # Llama models expect it.

  def prepended(self) -> list[int]:
    """Returns the tokens that the post-processor puts before a text."""
    probe = self._model.encode('a')
    return list(probe.ids[: (*probe.special_tokens_mask, 0).index(0)])

  def encode(self, texts: Sequence[str]) -> list[Sequence[int]]:
    return list(self.encode_lazily(texts))

  def encode_lazily(self, texts: Sequence[str]) -> Iterator[Sequence[int]]:
    # The fast variant does not compute character offsets.
    found = self._model.encode_batch_fast(list(texts), add_special_tokens=False)
    return (x.ids for x in found)

  def decode(self, tokens: Iterable[int]) -> str:
    return self._model.decode([int(t) for t in tokens])

  def with_offsets(self, texts: Sequence[str]) -> Iterator[_Located]:
    found = self._model.encode_batch(list(texts), add_special_tokens=False)
    return ((x.ids, x.offsets) for x in found)

  def spelled(self, tokens: Sequence[int]) -> str:
    return str(self._model.decode(tokens, skip_special_tokens=False))

  def pieces(self) -> list[str]:
    added = self._model.get_added_tokens_decoder()
    special = {self.end, *(k for k, x in added.items() if x.special)}
    return [
      '' if k in special else self._model.id_to_token(k) or ''
      for k in range(self.size)
    ]


_MODELS: dict[str, Any] = {'.model': _SentencePiece, '.json': _HuggingFace}


def is_bytes(path: str) -> bool:
  """Returns whether text is encoded as bytes with this `data.tokenizer`."""
  return not path or (path == BYTES and main_file(pathlib.Path(path)) is None)


def of_data(data: options.DataOptions) -> Tokenizer:
  """Returns the tokenizer of these settings, with the end token that they name."""
  known = load(data.tokenizer)
  if data.end_token < 0 or not data.reading.appends_end_token:
    return known
  # The mask may also end documents at a token within the text, such as a newline.
  lacks_end = known.end is None and not is_bytes(data.tokenizer)
  if data.mask_documents and not lacks_end:
    return known
  ended = copy_lib.copy(known)
  ended.end = data.end_token
  return ended


def prefix(tokenizer: Tokenizer) -> list[int]:
  """Returns the tokens that precede each document and each prompt."""
  return list(getattr(tokenizer, 'begin', ()))


def offered_prefix(tokenizer: Tokenizer) -> list[int]:
  """Like `prefix`, for token files that others have made with this tokenizer."""
  if isinstance(tokenizer, _HuggingFace):
    return prefix(tokenizer) or tokenizer.prepended()
  return prefix(tokenizer)


def arrays(
  tokenizer: Tokenizer, texts: Sequence[str], dtype: str
) -> 'list[NDArray[np.integer]]':
  """Returns the tokens of each text as an array."""
  import numpy as np

  encode = getattr(tokenizer, 'encode_lazily', tokenizer.encode)
  # `array` converts a list of integers more than twice as fast as NumPy.
  return [
    np.frombuffer(x, np.uint8)
    if isinstance(x, bytes)
    else np.frombuffer(array.array('I', x), np.uintc).astype(dtype)
    for x in encode(texts)
  ]


def with_offsets(
  tokenizer: Tokenizer, texts: Sequence[str]
) -> Iterable[_Located]:
  """Returns the tokens of each text, and the characters that each covers.

  Raises:
    UserError: The tokenizer is a sentencepiece file on its own.
  """
  if isinstance(tokenizer, _HuggingFace):
    return tokenizer.with_offsets(texts)
  if isinstance(tokenizer, Bytes):
    return (
      (
        list(x.encode()),
        [(k, k + 1) for k, c in enumerate(x) for _ in c.encode()],
      )
      for x in texts
    )
  problem = Problem(
    'data.tokenizer',
    'a sentencepiece file, which cannot encode chat markers',
    'a model folder or a tokenizer.json',
    "name the model's folder, and pip install 'diloco_jax[hf]'",
  )
  raise UserError([problem])


def spelled(tokenizer: Tokenizer, tokens: Iterable[int]) -> str:
  """Like `decode`, but special tokens are written out."""
  if isinstance(tokenizer, _HuggingFace):
    return tokenizer.spelled([int(x) for x in tokens])
  return tokenizer.decode(tokens)


def pieces(tokenizer: Tokenizer) -> list[str]:
  """Returns each token as a tokenizer's file spells it, or '' if it is special."""
  assert isinstance(tokenizer, _HuggingFace | _SentencePiece)
  return tokenizer.pieces()


def settings(folder: pathlib.Path) -> dict[str, object]:
  """Returns the tokenizer configuration of a folder, as `transformers` does."""
  named, config = (
    hub.read_json(folder / x) if (folder / x).exists() else {}
    for x in _CONFIG_FILES
  )
  return config if 'added_tokens_decoder' in config else config | named


def special_tokens(config: Mapping[str, object]) -> dict[str, str]:
  """Returns the text of `bos_token` and its like, from `settings`."""
  extra = config.get('extra_special_tokens')
  named = {**config, **(extra if isinstance(extra, dict) else {})}
  texts = {
    name: x.get('content') if isinstance(x, dict) else x
    for name, x in named.items()
    if name.endswith('_token')
  }
  return {name: x for name, x in texts.items() if isinstance(x, str)}


def _converted(folder: pathlib.Path) -> tokenizer_conversion.Converted | None:
  if not tokenizer_conversion.installed_version():
    return None
  cache = user_folders.cache() / 'tokenizers'
  return tokenizer_conversion.converted(folder, DEFINING_FILES, cache)


def _from_folder(folder: pathlib.Path, main: pathlib.Path) -> Tokenizer:
  if converted := _converted(folder):
    return _HuggingFace('', converted=converted)
  config = settings(folder)
  known: Tokenizer = _MODELS[main.suffix](str(main), config)
  declared = config.get('added_tokens_decoder')
  added = {}
  if isinstance(declared, dict):
    added = {x['content']: int(k) for k, x in declared.items()}
  elif (folder / 'added_tokens.json').exists():
    added = json.loads((folder / 'added_tokens.json').read_bytes())
  if missing := [x for x, k in added.items() if k >= known.size]:
    raise ImportError(
      f'the token {missing[0]} is not in {main.name}, and transformers is '
      'not installed or cannot read the folder'
    )
  logging.warning(
    'transformers is not installed or cannot read %s, so %s is used as it is.',
    folder,
    main.name,
  )
  return known


def extras(path: str) -> str:
  """Identifies what changes the tokens of a folder beyond its `digest`."""
  if is_bytes(path) or not (folder := locate(path)).is_dir():
    return ''
  load(path)  # Raises a UserError for a folder that cannot be read.
  converted = _converted(folder)
  if converted is None or not converted.differs:
    return ''
  return hashlib.sha256(repr(converted).encode()).hexdigest()


def add_fallback(path: str, copy: pathlib.Path) -> None:
  """Lets this process read `copy` whenever nothing exists at `path`."""
  _fallbacks[path] = copy


@contextlib.contextmanager
def replaced(path: str, copy: pathlib.Path) -> Iterator[None]:
  """Makes this process read `copy` in place of another machine's `path`."""
  _replacements.setdefault(path, []).append(copy)
  load.cache_clear()
  try:
    yield
  finally:
    _replacements[path].remove(copy)
    load.cache_clear()


def locate(path: str) -> pathlib.Path:
  """Returns the local file or folder of a tokenizer, downloading it if needed."""
  if copies := _replacements.get(path):
    return copies[-1]
  if hub.is_hub(path):
    return hub.fetch(path, FOLDER_FILES)
  local = pathlib.Path(path).expanduser()
  return local if local.exists() else _fallbacks.get(path, local)


def main_file(folder: pathlib.Path) -> pathlib.Path | None:
  """Returns the file that defines the tokenizer of a model folder, if any."""
  return next((folder / x for x in _MAIN_FILES if (folder / x).is_file()), None)


@functools.lru_cache(maxsize=4)
def load(path: str = '') -> Tokenizer:
  """The tokenizer in a file, in a model folder or at hf:NAME; or bytes.

  Raises:
    UserError: no such file, no such kind, or its library is missing.
  """
  if is_bytes(path):
    return Bytes()
  where = f'data.tokenizer={path}'
  file = folder = locate(path)
  if folder.is_dir():
    settings(folder)  # Raises a UserError that names a damaged file.
    file = main_file(folder)
    if file is None:
      expected = f'a model with {" or ".join(_MAIN_FILES)}'
      fix = 'AutoTokenizer.save_pretrained writes one'
      raise UserError([Problem(where, 'no tokenizer file', expected, fix)])
  if not file.is_file():
    raise UserError([Problem(where, 'no such file', _KINDS, '')])
  if file.suffix not in _MODELS:
    raise UserError([Problem(where, f'a {file.suffix} file', _KINDS, '')])
  try:
    if folder.is_dir():
      return _from_folder(folder, file)
    return _MODELS[file.suffix](str(file))
  except ImportError as e:
    fix = f"pip install 'diloco_jax[{'hf' if folder.is_dir() else 'text'}]'"
    raise UserError([Problem(where, str(e), 'its library', fix)]) from e
  except Exception as e:  # the libraries raise bare exceptions
    raise UserError([Problem(where, str(e), _KINDS, '')]) from e


def digest(path: str) -> str:
  """Hex SHA-256 of the files that decide how a tokenizer encodes text."""
  if is_bytes(path):
    return BYTES
  found = locate(path)
  parts = [found]
  if found.is_dir():
    parts = [found / name for name in (*_MAIN_FILES, *_CONFIG_FILES)]
  # A folder differs from its main file alone, which adds no begin token.
  total = hashlib.sha256(b'folder' if found.is_dir() else b'')
  for part in parts:
    if part == found or part.exists():
      total.update(part.read_bytes())
  return total.hexdigest()


def digests(path: str) -> set[str]:
  """Returns a tokenizer's digest, and that of the one it was exported from."""
  found = {digest(path)}
  if not is_bytes(path) and (folder := locate(path)).is_dir():
    found.add(str(settings(folder).get(SOURCE_KEY, digest(path))))
  return found


def check_vocabulary(path: str, vocab: int) -> None:
  """Raises UserError where a model of `vocab` tokens does not know them all.

  Added tokens may lie beyond, as Gemma 3's image token does. Data that contains
  one is refused when it is read.
  """
  known = load(path)
  optional = set(getattr(known, 'added', {}).values()) - {
    known.end,
    *prefix(known),
  }
  size = known.size
  if not optional.issuperset(range(vocab, size)):
    problem = Problem(
      'model.vocab', str(vocab),
      f'at least {size}: so many tokens has {path or "text in bytes"}',
      f'set model.vocab={-(-size // 128) * 128}',
    )  # fmt: skip
    raise UserError([problem])
