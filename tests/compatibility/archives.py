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
import functools
import pathlib
import shutil
import tarfile
import tempfile

HERE = pathlib.Path(__file__).parent
ARCHIVE = 'runs.tar.xz'


def unpack(release, folder):
  """Puts a release's runs, configs and texts in `folder`, and returns it."""
  folder = pathlib.Path(folder)
  ignore = shutil.ignore_patterns(ARCHIVE, 'programs', '__pycache__')
  shutil.copytree(HERE / release, folder, ignore=ignore, dirs_exist_ok=True)
  with tarfile.open(HERE / release / ARCHIVE) as archive:
    # Python has had extraction filters since 3.11.4.
    archive.extraction_filter = getattr(tarfile, 'data_filter', None)
    archive.extractall(folder)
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
