"""Writes a run's tokenizer as the files that `AutoTokenizer` loads."""

import pathlib
import shutil

from diloco_jax.data import provenance
from diloco_jax.data import tokenizer
from diloco_jax.pretrained import files

_CONFIG = 'tokenizer_config.json'


def write(path: str, out: pathlib.Path) -> None:
  """Writes the tokenizer that `data.tokenizer=path` names into a folder.

  Raises:
    UserError: The tokenizer or its library cannot be loaded.
  """
  end = tokenizer.load(path).end
  source = tokenizer.locate(path) if path else None
  if source is not None and source.is_dir():
    provenance.copy_files(source, out, tokenizer.FOLDER_FILES)
    if (out / _CONFIG).exists():
      return
    source = tokenizer.main_file(out)
  config: dict[str, object] = {'clean_up_tokenization_spaces': False}
  if source is not None and source.suffix == '.model':
    config |= _write_sentencepiece(source, out, end)
  else:
    config |= _write_json(source, out, end)
  files.write_json(out / _CONFIG, config)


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
  source: pathlib.Path | None, out: pathlib.Path, end: int | None
) -> dict[str, object]:
  with files.needs_extra('export'):
    import tokenizers
  if source is None:
    made = tokenizers.Tokenizer(tokenizers.models.BPE(_byte_vocabulary(), []))
    made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(
      add_prefix_space=False, use_regex=False
    )
    made.decoder = tokenizers.decoders.ByteLevel()
  else:
    made = tokenizers.Tokenizer.from_file(str(source))
    made.no_truncation()
    made.no_padding()
    if source.parent != out:  # Training adds no tokens for a file on its own.
      made.post_processor = None
  text = made.to_str()
  (out / 'tokenizer.json').write_text(text, encoding='utf-8')
  return {
    'tokenizer_class': 'PreTrainedTokenizerFast',
    'model_input_names': ['input_ids', 'attention_mask'],
    'eos_token': None if end is None else made.id_to_token(end),
  }


def _byte_vocabulary() -> dict[str, int]:
  """Maps the character by which ByteLevel spells each byte to that byte."""
  vocabulary = {}
  substitute = 256
  for byte in range(256):
    if chr(byte).isprintable() and byte != ord(' '):
      vocabulary[chr(byte)] = byte
    else:
      vocabulary[chr(substitute)] = byte
      substitute += 1
  return vocabulary
