"""Keeps a sweep in a bucket, where each of its runs is an ordinary run with a URL.

The sweep works in a local *view* of its URL. There, `runs/NAME` links to the
downloaded records of the run `URL/runs/NAME`, without its model and checkpoints. The
files beside `runs/` are plain objects. Functions that take a path find the URL behind
it in any process, and change nothing for a local sweep.
"""

from collections.abc import Collection, Iterator
from concurrent import futures
import contextlib
import itertools
import pathlib

from diloco_jax.bucket import manifest
from diloco_jax.bucket import reading
from diloco_jax.bucket import removal
from diloco_jax.bucket import staging
from diloco_jax.bucket import store as store_lib
from diloco_jax.bucket import writing
from diloco_jax.bucket.ownership import TakenOverError
from diloco_jax.bucket.store import Store
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import folders
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir

RUNS, REPLACED = 'runs', 'replaced'
_PART = 'sweep'  # It has no files. Its owner is the sweep's only caller.
_URL = '.url'  # In a view.
_FILE_BYTES_MAX = 1 << 30
_CONCURRENT_RUNS = 8


def _url_of(view: pathlib.Path) -> str:
  """Returns the URL behind a sweep's directory, or ''. A copy of a view has none."""
  with contextlib.suppress(OSError, ValueError):
    url = (view / _URL).read_text('utf-8')
    if locations.download(url) == view:
      return url
  return ''


def url_of_run(folder: pathlib.Path) -> str:
  """Returns the URL behind the directory of a sweep's run, or ''."""
  url = _url_of(folder.parent.parent)
  return url and f'{url}/{RUNS}/{folder.name}'


@contextlib.contextmanager
def _refusing(url: str) -> Iterator[None]:
  try:
    yield
  except (store_lib.StoreError, TakenOverError) as e:
    raise store_lib.refusal(url, e) from e
  except (manifest.DamagedError, UserError) as e:
    cause = e.__cause__ if isinstance(e, UserError) else e
    if not isinstance(cause, manifest.DamagedError):
      raise
    fix = 'restore its objects, or delete them to train it again'
    raise UserError([Problem(url, str(cause), 'an intact run', fix)]) from None


def _refresh(folder: pathlib.Path) -> None:
  """Makes the view show what the bucket has of a run."""
  url = url_of_run(folder)
  folder.unlink(missing_ok=True)
  with _refusing(url):
    head = manifest.newest(Store(url).below(locations.MAIN))
    if head is None:
      reading.check_is_no_plain_copy(Store(url))
    elif str(RunDir().config) in head.entries:
      folder.symlink_to(reading.local(url, reading.RECORDS))


@contextlib.contextmanager
def training(folder: pathlib.Path) -> Iterator[pathlib.Path]:
  """Yields the directory in which to write a sweep's run."""
  if not (url := url_of_run(folder)):
    yield folder
    return
  local = locations.staging(url, locations.MAIN)
  try:
    with writing.staged(url, has_token=False):
      yield local
  finally:
    if staging.is_uploaded(local):
      if not RunDir(local).resumable.exists():
        folders.remove(local)  # The disk need not hold the models of all runs.
      _refresh(folder)


def remove(folder: pathlib.Path, *, keeps_copy: bool = False) -> str:
  """Removes a run from its bucket. Returns the URL of its copy in `replaced/`."""
  url, copy = url_of_run(folder), ''
  with _refusing(url):
    if keeps_copy:
      replaced = Store(_url_of(folder.parent.parent)).below(REPLACED)
      taken = replaced.names()
      names = (f'{folder.name}_{k}' for k in itertools.count(1))
      copy = replaced.below(next(x for x in names if x not in taken)).url
    removal.remove(url, copy)
  folder.unlink(missing_ok=True)
  return copy


def publish(view: pathlib.Path, *names: str) -> None:
  """Writes these files beside `runs/`, and deletes those that the view lacks."""
  if not (url := _url_of(view)):
    return
  paths = [view / x for x in names]
  with _refusing(url):
    writing.confirm_ownership(locations.staging(url, _PART))
    Store(url).write_all({x.name: x.read_bytes() for x in paths if x.is_file()})
    Store(url).delete_all(x.name for x in paths if not x.exists())


def _fill(view: pathlib.Path, store: Store, files: Collection[str]) -> None:
  folders.remove(view)
  (view / RUNS).mkdir(parents=True)
  (view / _URL).write_text(store.url, 'utf-8')
  for name in files:
    if data := store.read(name, _FILE_BYTES_MAX):
      (view / name).write_bytes(data)
  runs = [view / RUNS / manifest.check_path(x) for x in store.names(RUNS)]
  for folder in runs:
    local = locations.staging(url_of_run(folder), locations.MAIN)
    if local.exists() and not staging.is_uploaded(local):
      with training(folder):
        pass  # This uploads what a process on this machine has left.
  with futures.ThreadPoolExecutor(_CONCURRENT_RUNS) as threads:
    list(threads.map(_refresh, runs))


@contextlib.contextmanager
def viewed(
  workdir: locations.Location, files: Collection[str]
) -> Iterator[pathlib.Path]:
  """Yields the local directory of a sweep, and publishes its files afterwards.

  Args:
    workdir: A URL. A local path is yielded as it is.
    files: The files beside `runs/` that the sweep reads or may delete.

  Raises:
    UserError: The store cannot be used, or the sweep has another caller.
  """
  if (url := locations.url_of(workdir)) is None:
    yield pathlib.Path(workdir)
    return
  with _refusing(url):
    store = Store(url)
    if manifest.numbers(store.below(locations.MAIN)):
      raise UserError([Problem(url, 'a run', 'a directory for a sweep', '')])
  with writing.staged(url, _PART, has_token=False):
    view = locations.download(url)
    with _refusing(url):
      _fill(view, store, files)
    yield view
    publish(view, *{*files, *(x.name for x in view.glob('[!.]*'))})
