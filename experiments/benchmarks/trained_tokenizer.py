"""Measures the tokenizer that `tokenize --train_tokenizer` trains.

  apt-get download libreoffice-l10n-{hi,th,zh-cn}
  apt-get download libreoffice-help-{hi,zh-cn,en-us}
  for package in *.deb; do dpkg -x $package debian; done
  python -m experiments.benchmarks.trained_tokenizer tokens debian
  python -m experiments.benchmarks.trained_tokenizer memory chinese
  python -m experiments.benchmarks.trained_tokenizer memory letters

`tokens` trains the same BPE with three rules for splitting words, and counts
the tokens of every tenth text, which is held out. The texts are LibreOffice's
messages and manual, and the source of Python's standard library.

`memory` trains on random text, whose words are nearly all distinct. There is
more of it than the sample may hold.
"""

import argparse
from collections.abc import Iterator
import gettext
import html
import json
import pathlib
import re
import resource
import string
import sysconfig
import tempfile

import numpy as np

from diloco_jax.data import options
from diloco_jax.data.text import tokenizer_training

VOCAB = 8192
# The published patterns of the encodings r50k_base and o200k_base in tiktoken.
_PREFIX = r'[^\r\n\p{L}\p{N}]?'
_UPPER = r'[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]'
_LOWER = r'[\p{Ll}\p{Lm}\p{Lo}\p{M}]'
_ENDINGS = "'s|'t|'re|'ve|'m|'ll|'d"
PATTERNS = {
  'ours': tokenizer_training.WORD_PATTERN,
  'gpt2': _ENDINGS + r'| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+',
  'gpt4o': (
    f'{_PREFIX}{_UPPER}*{_LOWER}+(?i:{_ENDINGS})?'
    f'|{_PREFIX}{_UPPER}+{_LOWER}*(?i:{_ENDINGS})?'
    r'|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+'
  ),
}
# A language's locale, and the letters by which a translated text is known.
LANGUAGES = {
  'hindi': ('hi', '[\u0900-\u097f]'),
  'thai': ('th', '[\u0e00-\u0e7f]'),
  'chinese': ('zh_CN', '[\u4e00-\u9fff]'),
  'english': ('en_US', '[a-z]'),
}
RANDOM_TEXTS = {  # The code points from which each is drawn.
  'chinese': range(0x4E00, 0x9FA0),
  'letters': [ord(x) for x in string.ascii_letters],
}
LETTERS_BETWEEN_SPACES = 1000


def _libreoffice(root: pathlib.Path, locale: str) -> Iterator[str]:
  catalogs = root / 'usr/lib/libreoffice/program/resource' / locale
  for path in catalogs.rglob('*.mo'):
    with path.open('rb') as file:
      # The class has no public way to list its messages.
      yield from vars(gettext.GNUTranslations(file))['_catalog'].values()
  manual = root / 'usr/share/libreoffice/help' / locale.replace('_', '-')
  for path in manual.rglob('*.html'):
    page = path.read_text('utf-8')
    for paragraph in re.findall(r'<p\b.*?</p>', page, re.DOTALL):
      yield html.unescape(re.sub('<[^>]*>', '', paragraph)).strip()


def _corpora(root: pathlib.Path) -> Iterator[tuple[str, list[str]]]:
  for name, (locale, letter) in LANGUAGES.items():
    texts = {x for x in _libreoffice(root, locale) if re.search(letter, x)}
    if not texts:
      raise FileNotFoundError(f'{root} has no text in {name}.')
    yield name, sorted(texts)
  library = pathlib.Path(sysconfig.get_paths()['stdlib'])
  yield 'python', [x.read_text('utf-8') for x in sorted(library.glob('*.py'))]


def count_tokens(root: pathlib.Path) -> Iterator[dict[str, str | int]]:
  """Yields the held-out tokens of each corpus under each pattern."""
  for name, texts in _corpora(root):
    training = [x for k, x in enumerate(texts) if k % 10]
    row: dict[str, str | int] = {
      'text': name,
      'characters': sum(map(len, texts)),
    }
    for rule, pattern in PATTERNS.items():
      made = tokenizer_training.fit(training, VOCAB, pattern)
      row[rule] = sum(map(len, made.encode_batch_fast(texts[::10])))
    yield row


def _write_random_text(path: pathlib.Path, kind: str) -> None:
  letters = np.array(RANDOM_TEXTS[kind], '<u4')
  rng = np.random.default_rng(0)
  with path.open('w', encoding='utf-8') as file:
    for _ in range(tokenizer_training.SAMPLE_CHARACTERS >> 20):
      codes = rng.choice(letters, 1 << 20)
      codes[LETTERS_BETWEEN_SPACES :: LETTERS_BETWEEN_SPACES + 1] = ord(' ')
      file.write(codes.tobytes().decode('utf-32-le'))


def measure_memory(kind: str, vocab: int) -> dict[str, str | float]:
  """Returns the peak memory and the CPU time of this process, after training."""
  with tempfile.TemporaryDirectory() as folder:
    path = pathlib.Path(folder, 'text.txt')
    _write_random_text(path, kind)
    sizes = []

    def counted_sample() -> Iterator[str]:
      data = options.DataOptions(path=str(path))
      for text in tokenizer_training.sample(data):
        sizes.append(len(text.encode()))
        yield text

    made = tokenizer_training.fit(counted_sample(), vocab)
  usage = resource.getrusage(resource.RUSAGE_SELF)
  return {
    'text': kind,
    'sample_mib': round(sum(sizes) / 2**20, 1),
    'vocab': made.get_vocab_size(),
    'peak_gib': round(usage.ru_maxrss / 2**20, 2),
    'cpu_s': round(usage.ru_utime + usage.ru_stime),
  }


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parts = parser.add_subparsers(dest='part', required=True)
  parts.add_parser('tokens').add_argument('root', type=pathlib.Path)
  memory = parts.add_parser('memory')
  memory.add_argument('kind', choices=RANDOM_TEXTS)
  memory.add_argument('--vocab', type=int, default=tokenizer_training.VOCAB_MAX)
  args = parser.parse_args()
  if args.part == 'memory':
    print(json.dumps(measure_memory(args.kind, args.vocab)))
  else:
    for row in count_tokens(args.root):
      print(json.dumps(row), flush=True)


if __name__ == '__main__':
  main()
