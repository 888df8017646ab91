"""Real text for a machine without a network: the installed packages' source code."""

import hashlib
import json
import os
import pathlib
import sys
import sysconfig

from diloco_jax import main as command_line
from diloco_jax.data.text.token_cache import folders
from diloco_jax.data.text.token_cache import prepared
from experiments.benchmarks.gpu import job

CORPUS_BYTES, _TOY_BYTES = 280_000_000, 4_000_000
_FILE_BYTES = range(500, 400_000)


def _write_text(path: pathlib.Path, limit: int, roots: list[str]) -> None:
  """Writes distinct Python files as JSON Lines, in the order of their hashes."""
  texts = {}
  for root in roots:
    for file in pathlib.Path(root).rglob('*.py'):
      if file.is_file() and file.stat().st_size in _FILE_BYTES:
        data = file.read_bytes()
        texts[hashlib.sha256(data).digest()] = data
  with path.open('w', encoding='utf-8') as out:
    for key in sorted(texts):
      print(json.dumps({'text': texts[key].decode(errors='replace')}), file=out)
      limit -= len(texts[key])
      if limit <= 0:
        break


def tokens(vocab: int, *, is_toy: bool) -> str:
  """Returns the token folder for a vocabulary, which the first job to ask makes."""
  name = f'toy_{vocab}' if is_toy else str(vocab)
  root = pathlib.Path(os.environ[job.CORPUS_VARIABLE], name)
  out, text = root / 'tokens', root / 'text.jsonl'
  with folders.locked(root, lambda: None):
    if prepared.stored(str(out)) is None:
      roots = [sysconfig.get_path('stdlib')]
      if not is_toy:
        roots.append(sysconfig.get_path('purelib'))
      _write_text(text, _TOY_BYTES if is_toy else CORPUS_BYTES, roots)
      words = [
        'tokenize', '--config=tiny', '--train_tokenizer', f'--out={out}',
        f'--config.data.path={text}', f'--config.model.vocab={vocab}',
      ]  # fmt: skip
      if code := command_line.main(['', *words]):
        sys.exit(code)
      text.unlink()
  return str(out)
