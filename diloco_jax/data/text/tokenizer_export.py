"""Writes a run's tokenizer as the files that `AutoTokenizer` loads."""

from collections.abc import Sequence
import pathlib
import shutil

from diloco_jax.data import provenance
from diloco_jax.data.text import token_bytes
from diloco_jax.data.text import tokenizer
from diloco_jax.data.text import tokenizer_conversion
from diloco_jax.host.fs import hub

_CONFIG = 'tokenizer_config.json'
_CLASS = 'tokenizer_class'


def write(
  path: str,
  out: pathlib.Path,
  end: int | None = None,
  begin: Sequence[int] = (),
) -> None:
  """Writes the tokenizer that `data.tokenizer=path` names into a folder.

  Args:
    path: The value of `data.tokenizer`.
    out: The folder.
    end: The token that has ended documents, if it is not the tokenizer's own.
    begin: The tokens that have preceded them.

  Raises:
    UserError: The tokenizer or its library cannot be loaded.
  """
  known = tokenizer.load(path)
  end = known.end if end is None else end
  source = None if tokenizer.is_bytes(path) else tokenizer.locate(path)
  if source is None or not source.is_dir():
    config = _write_file(source, out, end, begin)
  else:
    provenance.copy_files(source, out, tokenizer.FOLDER_FILES)
    if (out / _CONFIG).exists():
      config = hub.read_json(out / _CONFIG)
    else:
      config = _write_file(tokenizer.main_file(out), out, end, begin)
    config = _completed(config, source, out)
    if end is not None and (end != known.end or not _has_end(config, out)):
      config['eos_token'] = tokenizer.spelled(known, [end])
      _drop_stale_end(out)
    if (source / _CONFIG).exists() and config == hub.read_json(
      source / _CONFIG
    ):
      return
  # Token folders that were prepared with the original fit this tokenizer too.
  config.setdefault(tokenizer.SOURCE_KEY, tokenizer.digest(path))
  hub.write_json(out / _CONFIG, config)


def _completed(
  config: dict[str, object], source: pathlib.Path, out: pathlib.Path
) -> dict[str, object]:
  """Names the class and the tokens that followed from the source's model type."""
  if not config.get(_CLASS) and tokenizer_conversion.installed_version():
    named = tokenizer.special_tokens(tokenizer.settings(out))
    implied = tokenizer_conversion.declaration(source)
    config = config | {k: x for k, x in implied.items() if k not in named}
  if config.get(_CLASS) == 'TokenizersBackend':  # Version 4 lacks this name.
    config = config | {_CLASS: 'PreTrainedTokenizerFast'}
  return config


def _has_end(config: dict[str, object], out: pathlib.Path) -> bool:
  """Returns whether the files name an end token, or a class that has its own."""
  has_own = config.get(_CLASS) not in (None, 'PreTrainedTokenizerFast')
  named = tokenizer.special_tokens(tokenizer.settings(out) | config)
  return has_own or 'eos_token' in named


def _drop_stale_end(out: pathlib.Path) -> None:
  """Removes the end token from the one file that overrides the configuration."""
  if (path := out / 'special_tokens_map.json').exists():
    named = hub.read_json(path)
    hub.write_json(path, {k: x for k, x in named.items() if k != 'eos_token'})


def _write_file(
  source: pathlib.Path | None,
  out: pathlib.Path,
  end: int | None,
  begin: Sequence[int],
) -> dict[str, object]:
  """Writes a tokenizer that is one file, or bytes, and returns its settings."""
  config: dict[str, object] = {'clean_up_tokenization_spaces': False}
  if source is not None and source.suffix == '.model':
    config |= _write_sentencepiece(source, out, end)
  else:
    config |= _write_json(source, out, end, begin)
  return config


def _write_sentencepiece(
  source: pathlib.Path, out: pathlib.Path, end: int | None
) -> dict[str, object]:
  import sentencepiece

  if source.parent != out:
    shutil.copyfile(source, out / 'tokenizer.model')
  model = sentencepiece.SentencePieceProcessor(model_file=str(source))
  return {
    'tokenizer_class': 'SentencePieceBackend',
    'eos_token': None if end is None else model.id_to_piece(end),
    'unk_token': model.id_to_piece(model.unk_id()),
  }


def _write_json(
  source: pathlib.Path | None,
  out: pathlib.Path,
  end: int | None,
  begin: Sequence[int],
) -> dict[str, object]:
  with hub.needs_extra('export'):
    import tokenizers
  if source is None:
    alphabet = token_bytes.byte_alphabet()
    made = tokenizers.Tokenizer(tokenizers.models.BPE(alphabet, []))
    made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(
      add_prefix_space=False, use_regex=False
    )
    made.decoder = tokenizers.decoders.ByteLevel()
  else:
    made = tokenizers.Tokenizer.from_file(str(source))
    made.no_truncation()
    made.no_padding()
    if source.parent != out and not begin:  # Training has added no tokens.
      made.post_processor = None
  beyond = range(made.get_vocab_size(), (end or 0) + 1)
  made.add_special_tokens([f'<|token_{k}|>' for k in beyond])
  text = made.to_str()
  (out / 'tokenizer.json').write_text(text, encoding='utf-8')
  return {
    'tokenizer_class': 'PreTrainedTokenizerFast',
    'model_input_names': ['input_ids', 'attention_mask'],
    'eos_token': None if end is None else made.id_to_token(end),
  }
