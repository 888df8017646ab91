"""Asks `transformers` which tokenizer a model folder defines.

`tokenizer.json` alone does not decide that: the class, the model type and
three more files can add tokens and replace the pre-tokenizer. The answer is
cached, so training needs only the library `tokenizers`.
"""

from collections.abc import Sequence
import contextlib
import hashlib
import importlib.metadata
import json
import os
import pathlib
import subprocess
import sys
from typing import NamedTuple


class Converted(NamedTuple):
  """A tokenizer as `transformers.AutoTokenizer` builds it."""

  serialized: str  # In the format of tokenizer.json.
  begin: list[int]
  end: int | None
  splits_special: bool  # Special tokens in a text count as ordinary text.
  differs: bool  # The main file alone would give other tokens.


def _convert(folder: pathlib.Path) -> Converted | None:
  import tokenizers
  import transformers

  try:
    made = transformers.AutoTokenizer.from_pretrained(
      folder, trust_remote_code=False
    )
    backend = made.backend_tokenizer
  except Exception:  # It needs custom code, or has another backend.
    return None
  probe = made('a', return_special_tokens_mask=True)
  begin = probe['input_ids'][: [*probe['special_tokens_mask'], 0].index(0)]
  serialized, differs = backend.to_str(), True
  if (main := folder / 'tokenizer.json').is_file():
    alone = json.loads(tokenizers.Tokenizer.from_file(str(main)).to_str())
    whole = json.loads(serialized)
    parts = 'added_tokens', 'normalizer', 'pre_tokenizer'
    differs = any(alone[x] != whole[x] for x in parts)
  splits = bool(backend.encode_special_tokens)
  return Converted(
    serialized, begin, made.eos_token_id, splits, differs or splits
  )


def declaration(folder: pathlib.Path) -> dict[str, object]:
  """Returns the class and the special tokens that `transformers` gives a folder.

  They may follow from the type of its model, which an export does not keep.
  """
  import transformers

  try:
    made = transformers.AutoTokenizer.from_pretrained(
      folder, trust_remote_code=False
    )
  except Exception:  # It needs custom code.
    return {}
  return {'tokenizer_class': type(made).__name__, **made.special_tokens_map}


def _in_subprocess(folder: pathlib.Path) -> str:
  """Keeps `transformers` and PyTorch's CUDA libraries out of this process."""
  done = subprocess.run(
    [sys.executable, '-P', __file__, str(folder)],
    stdin=subprocess.DEVNULL,
    capture_output=True,
    check=False,
    text=True,
    env=os.environ | {'HF_HUB_OFFLINE': '1'},
  )
  if done.returncode:
    last = ['', *done.stderr.strip().splitlines()][-1]
    raise RuntimeError(f'transformers failed to read the tokenizer: {last}')
  return done.stdout.splitlines()[-1]


def installed_version() -> str:
  """Returns the version of `transformers`, or '' if it is not installed."""
  try:
    return importlib.metadata.version('transformers')
  except importlib.metadata.PackageNotFoundError:
    return ''


def converted(
  folder: pathlib.Path, patterns: Sequence[str], cache: pathlib.Path
) -> Converted | None:
  """Returns the tokenizer of a folder; None if `transformers` builds none.

  Args:
    folder: A model folder.
    patterns: The files in it that the result depends on.
    cache: A folder that keeps results. It may be read-only.
  """
  key = hashlib.sha256(installed_version().encode())
  for file in sorted(x for name in patterns for x in folder.glob(name)):
    key.update(file.name.encode() + hashlib.sha256(file.read_bytes()).digest())
  path = cache / f'{key.hexdigest()[:32]}.json'
  try:
    fields = json.loads(path.read_bytes())
  except (OSError, ValueError):
    if 'transformers' in sys.modules:
      text = json.dumps(_convert(folder))
    else:
      text = _in_subprocess(folder)
    fields = json.loads(text)
    from diloco_jax.host.fs import (
      disk,  # The subprocess may not find the package.
    )

    with contextlib.suppress(OSError):
      disk.write_atomic(path, text)
  return fields and Converted(*fields)


if __name__ == '__main__':
  sys.modules['torch'] = None  # type: ignore[assignment]  # Saves seconds.
  sys.stdout.write('\n' + json.dumps(_convert(pathlib.Path(sys.argv[1]))))
