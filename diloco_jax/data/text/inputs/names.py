"""What a file's name says about its format and its role in a corpus."""

import pathlib
import re

COMPRESSED = ('.gz', '.gzip', '.zst', '.zstd', '.bz2', '.xz')
JSON = ('.json', '.jsonl', '.ndjson', '.jsonlines')
TABLES = ('.csv', '.tsv')
ARRAY_RECORD = ('.array_record', '.arrayrecord')
TOKENS = ('.bin', '.npy', '.ds')
RECORDS = (*JSON, *TABLES, *ARRAY_RECORD, '.parquet', '.arrow', *TOKENS)
# Source code and markup are text whatever they contain.
SOURCE = (
  '.py', '.pyi', '.md', '.markdown', '.rst', '.tex', '.html', '.c', '.cc',
  '.cpp', '.h', '.hpp', '.go', '.rs', '.java', '.js', '.ts', '.rb', '.sh',
  '.cs', '.kt', '.php', '.swift', '.scala', '.sql', '.yaml', '.yml', '.toml',
)  # fmt: skip
_NOT_TEXT = (
  '.png', '.jpg', '.jpeg', '.gif', '.ico', '.pdf', '.pyc', '.so', '.pkl',
)  # fmt: skip
_SIDECARS = ('.crc', '.md5', '.sha256', '.lock', '.idx', '.incomplete')
_METADATA = re.compile(
  r'(dataset_infos?|dataset_dict|state|features|meta|metadata|manifest|stats'
  r'|package(-lock)?|(ts)?config'
  r'|croissant|tokenizer|tokenizer_config|special_tokens_map)\.json'
  r'|_success|_(common_)?metadata|(md5|sha\d+|check)sums?(\.txt)?'
  r'|thumbs\.db|desktop\.ini|cache-[0-9a-f]{16}.*\.arrow'
)
_NOTICES = re.compile(
  r'(readme|licen[cs]e|copying|notice|citation|changelog|datasheet)'
  r'(\.(md|txt|rst|cff|bib))?'
)
_SPLITS = {
  'train': 'train', 'training': 'train', 'test': 'test', 'testing': 'test',
  'validation': 'validation', 'valid': 'validation', 'val': 'validation',
  'dev': 'validation', 'eval': 'validation', 'heldout': 'validation',
  'holdout': 'validation',
}  # fmt: skip
# A shard's number, and the hash that the Hugging Face Hub may add to it.
_SHARD = re.compile(r'\d+-of-\d+(-[0-9a-f]{16})?')


def _uncompressed(name: str) -> pathlib.PurePosixPath:
  path = pathlib.PurePosixPath(name.lower())
  while path.suffix in COMPRESSED:
    path = path.with_suffix('')
  return path


def suffix(name: str) -> str:
  """The suffix in lower case, after those of compression are removed."""
  return _uncompressed(name).suffix


def _is_metadata(name: str) -> bool:
  return bool(_METADATA.fullmatch(_uncompressed(name).name))


def reasons_to_skip(files: list[str]) -> dict[str, str]:
  """Maps the files that are no part of a corpus's text to the reason."""
  notices = {x for x in files if _NOTICES.fullmatch(_uncompressed(x).name)}
  suffixes = {suffix(x) for x in files if x not in notices}
  # The script that made or loads a data set often lies beside its files.
  scripts = {x for x in files if suffix(x) in ('.py', '.sh')}
  others = suffixes.difference(('.py', '.sh'), _NOT_TEXT, _SIDECARS)
  data = sum(suffix(x) in RECORDS and not _is_metadata(x) for x in files)
  only_records = others.issubset(RECORDS) and data >= len(scripts)
  reasons = {}
  for name in files:
    kind = suffix(name)
    # Among other Markdown files, a README in a subfolder is a document.
    notice = name in notices and ('/' not in name or kind not in suffixes)
    script = only_records and name in scripts
    if notice or script or _is_metadata(name) or kind in _SIDECARS:
      reasons[name] = 'metadata'
    elif kind in _NOT_TEXT:
      reasons[name] = 'not text'
  return reasons


def canonical(split: str) -> str:
  return _SPLITS.get(split.lower(), split.lower())


def _words(part: str) -> list[str]:
  return re.findall(r'[^\W\d_]+', _SHARD.sub('', part))


def _parts(name: str) -> tuple[str, ...]:
  """The folders of a file and its stem; corpus.dev has no other suffix."""
  path = _uncompressed(name)
  stem = path.name if path.suffix[1:] in _SPLITS else path.stem
  return *path.parts[:-1], stem


def _pattern(part: str) -> tuple[str, ...]:
  """What the names of two splits of one data set have in common."""
  return tuple('*' if x in _SPLITS else x for x in _words(part))


def _split_of(name: str, train_patterns: set[tuple[str, ...]]) -> str:
  parts, kind = _parts(name), suffix(name)
  for part in parts[:-1] if kind in SOURCE else parts:
    words = _words(part)
    found = [_SPLITS[x] for x in words if x in _SPLITS]
    if not found:
      continue
    # A name such as blood_test.txt, or a folder of unit tests, is a split
    # only if a training split has a matching name.
    evident = kind not in SOURCE and (
      len(words) == 1
      or _SHARD.search(part)
      or (kind in RECORDS and words[-1] in _SPLITS)
      or (kind in RECORDS and train_patterns and words[0] in _SPLITS)
    )
    if evident or _pattern(part) in train_patterns:
      return found[-1]
  return ''


def splits(files: list[str]) -> dict[str, str]:
  """Maps each file to 'train', 'validation', 'test' or ''."""
  train_patterns = {
    _pattern(part)
    for name in files
    for part in _parts(name)[: -1 if suffix(name) in SOURCE else None]
    if 'train' in map(canonical, _words(part))
  }
  return {x: _split_of(x, train_patterns) for x in files}
