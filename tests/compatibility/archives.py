"""Unpacks the runs that the releases stored.

Each folder's `write_runs.py` wrote its runs in `/tmp/run`, with copies of the folder's
other files and with a checkout of that commit on `PYTHONPATH`. From version 0.4.0 on,
that includes the config and the corpus of `d643459/`. The two oldest runs come from
this command, and the second has a token folder from `tokenize` and the objects of
`write_bucket.py` beside it:

  python -m diloco_jax train --config=config.py --workdir=run
    --config.chaos=faults.py --config.launch.step_floor_ms=1000
"""

import atexit
import contextlib
import functools
import os
import pathlib
import shutil
import sys
import tarfile
import tempfile
from unittest import mock

from diloco_jax.host.fs import locations
from tests.data import object_store

HERE = pathlib.Path(__file__).parent
ARCHIVE = 'runs.tar.xz'
# The folder of each release, from the oldest to the newest.
RELEASES = (
  'v0_1_0', 'f1fb748', 'c79ef4d', 'd643459', '6b95758', '25ae3249', 'fb0ec495',
  'bf78f2da', '3482ee0d', '4fe3ef9f', '8392a734', 'ed7a9df1', '0e846b4b',
)  # fmt: skip


def reference(case):
  """Returns the release whose reading of a stored run is recorded as the right one."""
  return max(case.partition('/')[0], '8392a734', key=RELEASES.index)


def unpack(release, folder):
  """Puts a release's runs, configs and texts in `folder`, and returns it."""
  folder = pathlib.Path(folder)
  ignore = shutil.ignore_patterns(ARCHIVE, 'programs', '__pycache__')
  shutil.copytree(HERE / release, folder, ignore=ignore, dirs_exist_ok=True)
  with tarfile.open(HERE / release / ARCHIVE) as archive:
    archive.extractall(folder, filter='data')
  # The archives do not keep modification times, and a run writes this last.
  for path in folder.rglob('summary.json'):
    path.touch()
  return folder


@functools.cache
def shared(release):
  """Returns a copy for the tests of this process, which must not change it."""
  folder = tempfile.mkdtemp(prefix='diloco_jax_release_')
  atexit.register(shutil.rmtree, folder, ignore_errors=True)
  return unpack(release, pathlib.Path(folder, release).resolve())


@contextlib.contextmanager
def entered(release, folder):
  """Unpacks a release, and works in `folder` as the user of its runs did.

  The folder is the working directory, its modules can be imported, and its
  `hub/` stands in for the Hugging Face Hub.
  """
  from huggingface_hub import constants

  from diloco_jax.host.extensions import loader

  folder = unpack(release, folder)
  for name in 'config.py', 'corpus.txt':
    if not (folder / name).exists():
      shutil.copy(HERE / 'd643459' / name, folder)

  def forget_modules():  # Other releases have modules of the same names.
    for path in folder.glob('*.py'):
      sys.modules.pop(path.stem, None)

  with (
    contextlib.chdir(folder),
    mock.patch.object(sys, 'path', [str(folder), *sys.path]),
    # Earlier tests may have read a run with other modules of the same names.
    mock.patch.object(loader, '_folders', []),
    mock.patch.object(constants, 'HF_HUB_CACHE', str(folder / 'hub')),
    mock.patch.object(constants, 'HF_HUB_OFFLINE', True),
  ):
    forget_modules()
    try:
      yield folder
    finally:
      forget_modules()


@contextlib.contextmanager
def in_bucket(folder):
  """Uploads the objects in `folder` to an emulated bucket, and yields its URL."""
  with object_store.serve('gs') as store:
    # The emulator restores the environment when it ends.
    os.environ[locations.STAGING_VARIABLE] = os.path.abspath('staging')
    yield store.upload(folder, pathlib.Path(folder).name)
