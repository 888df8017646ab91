"""Finds the tokens of a source, and has them built if they do not exist."""

from collections.abc import Callable
import contextlib
import dataclasses
import functools
import hashlib
import os
import pathlib
import re

from diloco_jax.data.options import EVERYTHING
from diloco_jax.data.options import SOURCE_SETTINGS
from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import chat_template
from diloco_jax.data.text import corpus
from diloco_jax.data.text import inputs
from diloco_jax.data.text import tokenizer as tokenizer_lib
from diloco_jax.data.text.inputs import names
from diloco_jax.data.text.inputs.listing import LIBRARIES
from diloco_jax.data.text.token_cache import building
from diloco_jax.data.text.token_cache import chat_building
from diloco_jax.data.text.token_cache import folders
from diloco_jax.data.text.token_cache import manifest
from diloco_jax.data.text.token_cache import prepared
from diloco_jax.data.text.token_cache import supplied
from diloco_jax.data.text.token_cache import writer
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations

# Raise this when the same inputs and settings would give other tokens.
_RECIPE = 1
# The names that litdata and lit-gpt give their files.
_LIT_FILE = re.compile(r'(chunk-\d+-\d+|_\d{10})\.bin$')


def prepare(
  options: DataOptions,
  *,
  vocab: int | None = None,
  out: str | None = None,
  progress: Callable[[building.Progress], None] | None = None,
) -> Manifest:
  """Returns the tokens of one source, and tokenizes it first if needed.

  Existing tokens are found from the names, sizes and version stamps of the
  inputs. An interrupted preparation resumes, and a process that finds another
  one at work waits for its result.

  Args:
    options: The source. `options.path` may be a prepared folder or URL.
    vocab: If given, every token id must be below it.
    out: A folder or URL that receives a self-contained copy of the tokens.
    progress: Called regularly while tokenizing or waiting.

  Raises:
    UserError: If the input is bad or the tokens cannot be written.
  """
  made = _open_prepared(options)
  if made is None:
    made = _from_inputs(options, out, progress)
  elif out and prepared.root_of(out) != made.root:
    fix = 'copy the folder instead'
    where = f'data.path={options.path}'
    raise UserError([Problem(where, 'a prepared folder', 'a corpus', fix)])
  if vocab is not None and made.max_token >= vocab:
    problem = Problem(
      made.max_token_at or f'data.path={options.path}',
      f'token {made.max_token}',
      f'an id below model.vocab={vocab}',
      f'set model.vocab to at least {made.max_token + 1}, or with init_from remove'
      ' that token from the data',
    )
    raise UserError([problem])
  return made


def _tokenizer_identity(path: str) -> str:
  try:
    return tokenizer_lib.digest(path)
  except OSError:
    tokenizer_lib.load(path)  # Raises a UserError that explains it.
    raise


def _open_prepared(options: DataOptions) -> Manifest | None:
  """Returns the manifest if `options.path` is a prepared folder."""
  path = options.path
  if not path or path.startswith(LIBRARIES):
    return None
  if locations.is_url(path) and re.search(r'[*?\[]', path):
    return None
  root = prepared.root_of(path).removesuffix(f'/{manifest.FILE}')
  elsewhere = supplied.find(path)
  made = elsewhere.manifest if elsewhere else prepared.stored(root)
  if made is None:
    prepared.check_not_unfinished(root)
    return None
  problems = [
    Problem(
      f'data.{name}',
      repr(value),
      f'{made.settings.get(name)!r}, with which {root} was prepared',
      'leave it unset, or tokenize the corpus again',
    )
    for name in SOURCE_SETTINGS
    if (value := getattr(options, name))
    and value not in (made.settings.get(name), EVERYTHING)
  ]
  is_same = made.tokenizer in ('', _tokenizer_identity(options.tokenizer))
  if not is_same and made.tokenizer not in tokenizer_lib.digests(
    options.tokenizer
  ):
    name = made.tokenizer_name or made.tokenizer[:12]
    problem = Problem(
      'data.tokenizer',
      options.tokenizer or 'bytes',
      f'the tokenizer that prepared {root} ({name})',
      'use the same tokenizer files, or tokenize the corpus again',
    )
    problems.append(problem)
  if problems := problems + _chat_problems(options, made):
    raise UserError(problems)
  prepared.check_sizes(made)
  return made


def _template_identity(options: DataOptions) -> str:
  found = chat_template.sources(options.tokenizer, options.chat_template)
  return hashlib.sha256(repr(sorted(found.items())).encode()).hexdigest()[:32]


def _chat_problems(options: DataOptions, made: Manifest) -> list[Problem]:
  """Returns the settings that differ from those of prepared conversations."""
  if not made.chat:
    return []
  fix, problems = 'or tokenize the conversations again', []
  if options.sequence != made.chat['sequence']:
    expected = f'{made.chat["sequence"]}, for which {made.root} was packed'
    problems.append(
      Problem('data.sequence', str(options.sequence), expected, fix)
    )
  if _template_identity(options) != made.chat['template']:
    expected = f'the one that prepared {made.root}'
    problems.append(
      Problem('data.chat_template', 'another template', expected, fix)
    )
  return problems


def listing_of(options: DataOptions) -> inputs.Listing:
  find = functools.partial(
    inputs.find, knows_layouts=options.reading.knows_layouts
  )
  if options.eval_path == EVERYTHING:
    found = find(options.path, '')
    return found._replace(train=(), test=found.test or found.train)
  if options.path:
    return find(
      options.path, options.eval_path, split=options.split, limit=options.limit
    )
  for name in SOURCE_SETTINGS:
    if value := getattr(options, name):
      got, fix = f'{value!r} for the default corpus', 'set data.path too'
      raise UserError([Problem(f'data.{name}', got, '', fix)])
  return inputs.Listing((), (), ())


def _from_inputs(
  options: DataOptions,
  out: str | None,
  progress: Callable[[building.Progress], None] | None,
) -> Manifest:
  listing = listing_of(options)
  tokenizer = _tokenizer_identity(options.tokenizer)
  made_of: tuple[object, ...] = (
    _RECIPE, listing.train, listing.test, tokenizer, options.field,
    options.token_dtype, not out,
    '' if options.path else corpus.default('').sha256,
  )  # fmt: skip
  if extras := tokenizer_lib.extras(options.tokenizer):
    made_of += (extras,)
  if options.end_token >= 0:
    end = tokenizer_lib.of_data(options).end
    made_of += (end,) * (end != tokenizer_lib.load(options.tokenizer).end)
  urls = [y for x in listing.train + listing.test for y in x.parts or (x.url,)]
  kinds = set(map(names.suffix, urls))
  if options.reading.keeps_stray_quotes and '.tsv' in kinds:
    made_of += ('stray quotes',)
  # An earlier reader may have cached what this one refuses.
  doubt = ('refuses doubt',) * options.reading.refuses_doubt
  made_of += () if kinds.isdisjoint(names.TABLES) else doubt
  if any(map(_LIT_FILE.search, urls)):
    made_of += ('knows headers',)
  recipe = _RECIPE, *made_of[3:]  # Without the inputs.
  job = building.Job(
    options, listing, tokenizer, _key(made_of), _key(recipe), not out, progress
  )
  template = _template_identity(options)
  chat = template, options.sequence, chat_building.RECIPE, *doubt
  as_chat = dataclasses.replace(
    job,
    key=_key((*made_of, *chat, options.skip_unusable)),
    template=template,
    recipe=_key((*recipe, *chat)),
  )
  # Either key tells the kind of a cached source, without reading it.
  if not _cached(job) and (_cached(as_chat) or chat_building.is_chat(job)):
    job = as_chat
  made = _in_destination(job, prepared.root_of(out)) if out else _in_cache(job)
  # The skipped files may have changed since the tokens were made.
  return _summarized(job, made)


def _key(made_of: object) -> str:
  return hashlib.sha256(repr(made_of).encode()).hexdigest()[:32]


def _chat_summary(made: Manifest) -> str:
  length, tokens = int(made.chat['sequence']), int(made.chat['tokens'])
  train, test = (made.tokens(x) // length for x in ('train', 'test'))
  return (
    f'{made.documents:,} conversations with {made.chat["supervised"]:,} '
    f'supervised tokens of {tokens:,}, {made.chat["truncated"]:,} truncated and '
    f'{made.chat["dropped"]:,} dropped; {train:,} rows for training and '
    f'{test:,} held out, {tokens / (train + test) / length:.0%} full'
  )


def _summarized(job: building.Job, made: Manifest) -> Manifest:
  read = 'The Python standard library'
  if job.options.path:
    read = f'{job.options.path}: {job.listing.describe()}'
  summary = (
    f'{read}; {made.documents:,} document{"s" * (made.documents != 1)}, '
    f'{made.tokens("train"):,} tokens for training and '
    f'{made.tokens("test"):,} held out'
  )
  if made.chat:
    summary = f'{read}; {_chat_summary(made)}'
  summary += f'; {made.fields}' if made.fields else ''
  counts = dict(made.counts)
  if texts := job.listing.beside_token_files():
    counts['texts'] = len(texts)
  warnings = tuple(job.listing.warnings(job.options.path))
  return dataclasses.replace(
    made, summary=summary, counts=counts, warnings=warnings
  )


def _intact(folder: pathlib.Path, key: str) -> Manifest | None:
  """Returns the manifest of a complete cache of these inputs, if any."""
  with contextlib.suppress(UserError):
    made = prepared.stored(str(folder))
    if made is not None and made.key == key:
      prepared.check_sizes(made)
      return made
  return None


def _cached(job: building.Job) -> Manifest | None:
  return _intact(folders.preferred(job.options) / 'tokens' / job.key, job.key)


def _in_cache(job: building.Job) -> Manifest:
  # A complete cache is used even where it cannot be written.
  return _cached(job) or _in_folder(
    job, folders.cache_folder(job.options) / 'tokens' / job.key
  )


def _in_destination(job: building.Job, root: str) -> Manifest:
  prepared.check_free(root)
  made = _same_or_none(job, root)
  if not locations.is_url(root):
    return _in_folder(job, pathlib.Path(root), keep_others=True)
  if made is None:
    made = _in_cache(job)
    tokens = made.tokens('train') + made.tokens('test')
    made = prepared.upload(made, root, lambda: job.report(job.size, tokens))
  return made


def _same_or_none(job: building.Job, root: str) -> Manifest | None:
  """Returns a destination's manifest, or refuses to replace other tokens."""
  made = prepared.stored(root)
  if made is not None and made.key != job.key:
    got = 'tokens made from other inputs or settings'
    fix = 'delete them, or choose another folder'
    raise UserError([Problem(f'--out={root}', got, 'an empty folder', fix)])
  return made


def _check_outside(source: str, folder: pathlib.Path) -> None:
  """Refuses a folder whose shards would later be listed as input."""
  root = pathlib.Path(os.path.realpath(os.path.expanduser(source)))
  real = folder.resolve()
  if source and real.is_relative_to(root):
    if not any(x.startswith('.') for x in real.relative_to(root).parts):
      expected = f'a place for the tokens outside {source}'
      got = 'a folder within the corpus'
      raise UserError([Problem(str(folder), got, expected, '')])


def _in_folder(
  job: building.Job, folder: pathlib.Path, keep_others: bool = False
) -> Manifest:
  """Returns the tokens in a local folder, once some process has built them."""
  seen = (0, 0)

  def waiting() -> None:
    nonlocal seen  # The checkpoint is deleted shortly before the lock is freed.
    state = writer.last_checkpoint(folder, job.key)
    seen = max(seen, (state.position.done, state.train + state.test))
    job.report(*seen, waiting=True)

  if made := _intact(folder, job.key):
    return made
  _check_outside(job.options.path, folder)
  try:
    with folders.locked(folder, waiting):
      if keep_others:
        _same_or_none(job, str(folder))
      return _intact(folder, job.key) or _build(job, folder)
  except OSError as e:
    raise folders.unwritable(folder, e) from e


def _build(job: building.Job, folder: pathlib.Path) -> Manifest:
  build = chat_building.build if job.template else building.build
  made = _summarized(job, build(job, folder))
  now = listing_of(job.options)
  if changed := set(job.files) - {*now.train, *now.test}:
    writer.discard(folder)
    got = 'a file that changed while it was read'
    fix = 'start again when it is complete'
    raise UserError([Problem(min(x.url for x in changed), got, '', fix)])
  return writer.finish(folder, made)
