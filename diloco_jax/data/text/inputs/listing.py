"""Lists the training and held-out inputs of a corpus."""

from collections.abc import Iterator, Sequence
import fnmatch
import glob
import hashlib
import os
import re
from typing import NamedTuple

from diloco_jax.data.text.inputs import base
from diloco_jax.data.text.inputs import layouts
from diloco_jax.data.text.inputs import names
from diloco_jax.errors import UserError
from diloco_jax.host.fs import filesystems

LIBRARIES = ('hf:', 'tfds:')
_HIDDEN = re.compile(r'(^|/)(\.|(__pycache__|__MACOSX)(/|$))')
_STAMPS = ('ETag', 'generation', 'etag', 'updated')


class Skipped(NamedTuple):
  """A file that is not read."""

  name: str
  reason: str


def _some(items: Sequence[str]) -> str:
  more = f' and {len(items) - 3} more' if len(items) > 3 else ''
  return ', '.join(items[:3]) + more


class Listing(NamedTuple):
  """The inputs of a corpus, in a stable order."""

  train: tuple[base.Input, ...]
  test: tuple[base.Input, ...]
  skipped: tuple[Skipped, ...]

  def describe(self) -> str:
    """One line that says what is read and what is skipped."""
    parts = (
      [f'training on {_some([x.name for x in self.train])}']
      if self.train
      else []
    )
    if self.test:
      parts.append(f'holding out {_some([x.name for x in self.test])}')
    for reason in sorted({x.reason for x in self.skipped}):
      files = [x.name for x in self.skipped if x.reason == reason]
      parts.append(f'skipped {_some(files)} ({reason})')
    return '; '.join(parts)

  def beside_token_files(self) -> list[str]:
    """Returns the other files that are read, if there are token files too."""
    read = [x.name for x in self.train + self.test]
    indices = layouts.reasons_to_skip(read)
    others = [
      x
      for x in read
      if not layouts.is_token_file(x) or indices.get(x) == 'metadata'
    ]
    return others if len(others) < len(read) else []

  def warnings(self, path: str) -> list[str]:
    """Returns a sentence for any text that lies beside token files."""
    lines = []
    if skipped := [
      x.name for x in self.skipped if x.reason == layouts.SOURCE_TEXT
    ]:
      lines.append(
        f'{path}: leaving out {_some(skipped)}, from which the token files were '
        'probably made. To train on such text too, list it in data.mixture'
      )
    trained = {x.name for x in self.train}
    if others := [x for x in self.beside_token_files() if x in trained]:
      lines.append(
        f'{path}: training on {_some(others)} besides the token files. If that is '
        'their source text or an index, select the token files with a glob'
      )
    return lines


def _local(path: str, name: str) -> base.Input:
  status = os.stat(path)
  return base.Input(path, name, status.st_size, str(status.st_mtime_ns))


def _walk(path: str, root: str, seen: set[str]) -> Iterator[base.Input]:
  """Yields the files below a path, following links but not in circles."""
  real = os.path.realpath(path)
  if not os.path.isdir(path):
    yield _local(path, os.path.relpath(path, root).replace(os.sep, '/'))
  elif real not in seen:
    seen.add(real)
    for child in sorted(os.listdir(path)):
      if not _HIDDEN.search(child):
        yield from _walk(os.path.join(path, child), root, seen)


def _glob_root(pattern: str) -> str:
  return os.path.dirname(re.split(r'[*?\[]', pattern)[0])


def _matches(
  path: str, pattern: list[str], root: str, seen: set[tuple[str, int]]
) -> Iterator[base.Input]:
  """Expands a pattern; unlike `glob`, it survives circular links."""
  folder = os.path.isdir(path)
  state = os.path.realpath(path) if folder else path, len(pattern)
  if state in seen:
    return
  seen.add(state)
  if not pattern:
    yield from _walk(path, root, set())
  elif folder:
    recursive = pattern[0] == '**'
    if recursive:
      yield from _matches(path, pattern[1:], root, seen)
    rest = pattern if recursive else pattern[1:]
    for child in fnmatch.filter(sorted(os.listdir(path)), pattern[0]):
      if not _HIDDEN.search(child) or pattern[0].startswith('.'):
        yield from _matches(os.path.join(path, child), rest, root, seen)


def _local_files(path: str) -> tuple[list[base.Input], bool]:
  if os.path.isfile(path):
    return [_local(path, os.path.basename(path))], True
  if os.path.isdir(path):
    return list(_walk(path, path, set())), False
  root = _glob_root(path)
  pattern = os.path.relpath(path, root).split(os.sep)
  return list(dict.fromkeys(_matches(root, pattern, root, set()))), False


def _remote_files(url: str) -> tuple[list[base.Input], bool]:
  store, path = filesystems.filesystem(url)
  if glob.has_magic(path):
    root, found = _glob_root(path), store.glob(path, detail=True)
  elif (info := store.info(path))['type'] == 'file':
    root, found = os.path.dirname(path), {path: info}
  else:
    root, found = path, store.find(path, detail=True)
  files = []
  for key, info in found.items():
    name = key.removeprefix(root).lstrip('/')
    folder = info['type'] != 'file' or key.endswith('/')
    if name and not folder and not _HIDDEN.search(name):
      stamp = next((str(info[x]) for x in _STAMPS if info.get(x)), '')
      full = f'{url.partition("://")[0]}://{key}'
      files.append(base.Input(full, name, int(info['size']), stamp))
  return files, bool(files) and list(found) == [path]


def _files(
  path: str, knows_layouts: bool
) -> tuple[list[base.Input], list[Skipped], dict[str, str]]:
  """Returns a path's data files, its other files and each file's split."""
  expected = 'a file, a folder, a glob pattern, hf:NAME or tfds:NAME'
  try:
    if filesystems.is_remote(path):
      files, single = _remote_files(path)
    else:
      local = os.path.expanduser(path.removeprefix('file://'))
      files, single = _local_files(os.path.abspath(local))
  except UserError:
    raise
  except FileNotFoundError as e:
    where = str(e.filename or path)
    raise base.refusal(where, 'no such file or folder', expected) from e
  except Exception as e:  # Each object store has its own exceptions.
    if filesystems.is_remote(path) and filesystems.is_denied(e):
      filesystems.forget_credentials(path)
    fix = filesystems.advice(path) if filesystems.is_remote(path) else ''
    raise base.refusal(path, f'{type(e).__name__}: {e}', expected, fix) from e
  if single:
    return files, [], {files[0].name: ''}
  files.sort(key=lambda x: x.name)
  listed = [x.name for x in files]
  reasons = names.reasons_to_skip(listed)
  if knows_layouts:
    reasons = layouts.reasons_to_skip(listed) | reasons
  kept = [x for x in files if x.name not in reasons]
  if not kept:
    got = 'no text in it' if os.path.isdir(path) else 'no such file or folder'
    if reasons:
      got = f'no text in it, only {_some(list(reasons))}'
    raise base.refusal(path, got, expected)
  skipped = [Skipped(*x) for x in reasons.items()]
  return kept, skipped, names.splits([x.name for x in kept])


def _local_folder(path: str) -> str:
  """The folder that hf:FOLDER or hf:FOLDER:CONFIG names, or ''."""
  if not path.startswith('hf:'):
    return ''
  name, _, config = path.removeprefix('hf:').partition(':')
  name = os.path.expanduser(name)
  if not os.path.isdir(name):
    return ''
  return os.path.abspath(os.path.join(name, config))


def _of_files(path: str, split: str, knows_layouts: bool) -> Listing:
  files, skipped, splits = _files(path, knows_layouts)
  wanted = names.canonical(split or 'train')
  if wanted == 'train':
    # In a saved DatasetDict, every other folder is another split.
    saved = any(x.name == 'dataset_dict.json' for x in skipped)
    roles = ('train',) if saved else ('', 'train')
    train = [x for x in files if splits[x.name] in roles]
  else:
    word = re.compile(rf'(^|[/._-]){re.escape(wanted)}([/.-]|$)', re.I)
    train = [
      x for x in files if splits[x.name] == wanted or word.search(x.name)
    ]
  if not train:
    raise base.refusal(
      path,
      f'only {_some([x.name for x in files])}',
      f'files of the split "{wanted}"',
      'to train on another split, set data.split',
    )
  chosen = set(train)
  rest = [x for x in files if x not in chosen]
  test = [x for x in rest if splits[x.name] == 'validation'] or [
    x for x in rest if splits[x.name] == 'test'
  ]
  chosen.update(test)
  skipped += [Skipped(x.name, 'another split') for x in rest if x not in chosen]
  return Listing(tuple(train), tuple(test), tuple(skipped))


def _held_out(
  path: str, limit: int, knows_layouts: bool
) -> tuple[list[base.Input], list[Skipped]]:
  folder = _local_folder(path)
  if path.startswith(LIBRARIES) and not folder:
    name = f'{path} (validation)'
    return [base.Input(path, name, split='validation', limit=limit)], []
  files, skipped, splits = _files(folder or path, knows_layouts)
  for split in ('validation', 'test'):
    if named := [x for x in files if splits[x.name] == split]:
      others = [x for x in files if splits[x.name] != split]
      return named, skipped + [Skipped(x.name, 'another split') for x in others]
  return files, skipped


def _identity(source: base.Input) -> tuple[str, str]:
  local = os.path.isabs(source.url)
  return os.path.realpath(source.url) if local else source.url, source.split


def find(
  path: str,
  eval_path: str = '',
  *,
  split: str = '',
  limit: int = 0,
  knows_layouts: bool = True,
) -> Listing:
  """Lists a corpus without reading its files.

  Args:
    path: a file, folder, glob pattern or URL, hf:NAME or tfds:NAME.
    eval_path: the held-out data; by default, the validation or test split.
    split: the split to train on; by default, "train".
    limit: the most training documents to read; 0 reads all.
    knows_layouts: whether to skip what accompanies a framework's token files.

  Raises:
    UserError: if there is nothing to train on.
  """
  folder = _local_folder(path)
  if path.startswith(LIBRARIES) and not folder:
    source = base.Input(path, path, split=split or 'train', limit=limit)
    train, test, skipped = Listing((source,), (), ())
  else:
    train, test, skipped = _of_files(folder or path, split, knows_layouts)
  if eval_path:
    files, ignored = _held_out(eval_path, limit, knows_layouts)
    taken = {_identity(x) for x in files}
    unused = [x for x in test if _identity(x) not in taken]
    train = tuple(x for x in train if _identity(x) not in taken)
    used = {x.name for x in (*train, *files)}
    others = [*ignored, *(Skipped(x.name, 'another split') for x in unused)]
    skipped += tuple(x for x in others if x.name not in used)
    test, skipped = tuple(files), tuple(dict.fromkeys(skipped))
    if not train:
      got = 'the same data as data.path'
      raise base.refusal(f'data.eval_path={eval_path}', got, 'other data')
  if limit and not train[0].limit:
    # The limit counts across files, so they are read as one input.
    stamp = hashlib.sha256(repr(train).encode()).hexdigest()
    name = f'the first {limit} documents of {_some([x.name for x in train])}'
    size = sum(x.size for x in train)
    parts = tuple(x.url for x in train)
    train = (base.Input(path, name, size, stamp, split, limit, parts),)
  return Listing(train, test, skipped)
