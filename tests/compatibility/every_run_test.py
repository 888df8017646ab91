"""Every stored run of every release is read as version 0.10.0 or its own release reads it.

Each run loads, reports and exports, and all its event logs are read. Reading
changes no file. Each stored sweep keeps its finished runs.

`every_run.json` holds what those releases do. This command records the runs that it
lacks, with their packages from git's history:

  python -m tests.compatibility.every_run_test --record
"""

import contextlib
import functools
import hashlib
import importlib
import json
import os
import pathlib
import sys
import tempfile
from unittest import mock

import pytest
import safetensors.numpy

import diloco_jax
from diloco_jax import main
from diloco_jax.bucket import reading
from diloco_jax.errors import UserError
from diloco_jax.host.fs import filesystems
from diloco_jax.storage import named
from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.event_log import tape
from diloco_jax.training.train_step import TrainStep
from tests import releases
from tests.compatibility import archives
from tests.compatibility import first_steps
from tests.telemetry import whole_runs

RECORDED = archives.HERE / 'every_run.json'
TOTALS = (
  'status', 'global_step', 'merges', 'inner_steps_total', 'tokens_trained',
  'tokens_merged',
)  # fmt: skip
# What `report` may write into a run's folder.
REPORT_OUTPUTS = {'summary.json', 'report.html'}


def command(*words):
  def call(workdir):
    config = '--config=config.py'
    assert main.main(['', 'sweep', config, f'--workdir={workdir}', *words]) == 0

  return call


def users(function, *, takes_workdir=False):
  """Calls a function of the release's `stored_task.py`."""

  def call(workdir):
    arguments = [workdir] if takes_workdir else []
    getattr(importlib.import_module('stored_task'), function)(*arguments)

  return call


# The call that repeats each sweep, given its folder or URL.
SWEEPS = {
  'c79ef4d/sweep': command(
    '--grid=outer.lr=0.5', '--config.metrics.eval_every_steps=24'
  ),
  '25ae3249/sweep': command(
    '--seeds=0:1', '--grid=sync.token_budget=-1,500', '--config.data.epochs=0.5'
  ),
  'fb0ec495/sweep': command('--seeds=0:1', '--grid=outer.lr=0.7'),
  'bf78f2da/sweep': command('--seeds=0:1', '--grid=outer.lr=0.7'),
  '3482ee0d/sweep': users('sweep'),
  '4fe3ef9f/sweep': users('sweep'),
  '4fe3ef9f/text_sweep': users('sweep_text'),
  '4fe3ef9f/stopped_sweep': users('sweep', takes_workdir=True),
  '8392a734/sweep': users('sweep'),
  '8392a734/bucket_sweep': users('sweep', takes_workdir=True),
  '8392a734/tune': users('tune'),
  'ed7a9df1/sweep': users('sweep'),
  'ed7a9df1/tune': users('tune'),
  '0e846b4b/sweep': users('sweep'),
  '0e846b4b/tune': users('tune'),
}


def stored_runs(release):
  """Returns the folders of a release's runs, including those for a bucket."""
  root = archives.shared(release)
  # Pretrained models also have a config.json, but no event log.
  configured = [x.parent for x in root.rglob('config.json')]
  local = [x for x in configured if (x / 'tape').exists()]
  uploaded = [x.parents[1] for x in root.rglob('main/manifests')]
  return sorted(f'{release}/{x.relative_to(root)}' for x in local + uploaded)


@contextlib.contextmanager
def located(case):
  """Works in a copy of a release, and yields the path or URL of one folder."""
  release, _, name = case.partition('/')
  with (
    tempfile.TemporaryDirectory() as scratch,
    archives.entered(release, pathlib.Path(scratch).resolve()),
  ):
    if name.startswith('bucket'):
      with archives.in_bucket(name) as url:
        yield url
    else:
      yield name


def contents(location):
  """Returns what shows a change of any file below a folder or a URL."""
  if '://' in location:
    objects, root = filesystems.filesystem(location)
    objects.invalidate_cache()
    return {
      x.removeprefix(f'{root}/'): objects.cat_file(x)
      for x in objects.find(root)
    }
  return {
    str(x.relative_to(location)): (x.read_bytes(), x.stat().st_mtime_ns)
    for x in pathlib.Path(location).rglob('*')
    if x.is_file()
  }


def changed(before, after):
  return {x for x in {*before, *after} if before.get(x) != after.get(x)}


@functools.cache
def protected_folders():
  """Returns a list of folders in which Python can write nothing, even as root."""
  folders = []

  def refuse(event, arguments):
    if not folders:
      return
    if event == 'open':
      writes = arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
    elif event == 'os.mkdir':
      writes = not os.path.exists(arguments[0])
    else:
      writes = event in ('os.remove', 'os.rename', 'os.rmdir', 'os.utime')
    if writes and not isinstance(arguments[0], int):
      path = pathlib.Path(os.fsdecode(arguments[0])).absolute()
      if any(map(path.is_relative_to, folders)):
        raise PermissionError(13, 'Permission denied', str(path))

  sys.addaudithook(refuse)
  return folders


@contextlib.contextmanager
def read_only(location):
  """Forbids writes below a folder, and checks that the block changes nothing."""
  before = contents(location)
  folder = pathlib.Path(location).absolute()
  paths = [folder, *folder.rglob('*')] if folder.exists() else []
  modes = {x: x.stat().st_mode for x in paths}
  for path, mode in modes.items():
    path.chmod(mode & ~0o222)
  protected_folders().append(folder)
  try:
    yield
  finally:
    protected_folders().remove(folder)
    for path, mode in modes.items():
      path.chmod(mode)
  assert not changed(before, contents(location))


def loaded(location):
  """Returns a digest of the loaded parameters, or None after a refusal."""
  tasks = [None]
  if os.path.exists('stored_task.py'):
    tasks.append(importlib.import_module('stored_task').make_task)
  for task in tasks:
    with contextlib.suppress(UserError):
      return digest(diloco_jax.load(location, task).params)
  return None  # A finished trial of `tune` keeps no model.


def digest(params):
  values = {k: x.tolist() for k, x in named.named(params).items()}
  return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:12]


def exported(location):
  """Returns the fingerprint of the exported weights, or None after a refusal."""
  try:
    diloco_jax.export(location, 'exported')
  except UserError:
    return None
  weights = safetensors.numpy.load_file('exported/model.safetensors')
  return first_steps.fingerprint(weights)


def log_lengths(folder):
  """Reads each event log to its end, and returns its number of lines."""
  view = live_reader.RunView(folder)
  view.catch_up()
  assert not view.bad_lines
  return {
    str(x.relative_to(folder)): len(tape.read_tape(x))
    for x in sorted(folder.rglob('tape/*.jsonl'))
  }


def totals(found):
  return [found.get(x) for x in TOTALS]


def read_run(case):
  """Returns what all ways to read a stored run find."""
  with located(case) as location:
    with read_only(location):
      folder = pathlib.Path(reading.local(location))
      found = {
        'params': loaded(location),
        'export': exported(location),
        'logs': log_lengths(folder),
        'summary': totals(whole_runs.summarize(folder, strict=False)),
      }
    before = contents(location)
    found['exit_code'] = main.main(['', 'report', f'--workdir={location}'])
    assert changed(before, contents(location)) <= REPORT_OUTPUTS
    page, stored = folder / 'report.html', folder / 'summary.json'
    found['has_page'] = page.exists()
    found['report'] = stored.exists() and totals(json.loads(stored.read_text()))
  return found


def repeat_sweep(case):
  """Repeats a sweep, and returns its kept runs and the steps that it trains."""
  step = TrainStep.__call__
  with (
    located(case) as location,
    mock.patch.object(
      TrainStep, '__call__', side_effect=step, autospec=True
    ) as steps,
  ):
    before = contents(f'{location}/runs')
    SWEEPS[case](location)
    after = contents(f'{location}/runs')
  runs = {x.partition('/')[0] for x in before}
  # Only training changes these. In a bucket, blocks also hold a kept run's record.
  signs = {'tape', 'model', *['blocks'] * bool(steps.call_count)}
  trained = {
    x.partition('/')[0]
    for x in changed(before, after)
    if signs & {*x.split('/')}
  }
  return {'kept': sorted(runs - trained), 'steps': steps.call_count}


def recorded():
  return json.loads(RECORDED.read_text()) if RECORDED.exists() else {}


def with_marks(case, *marks):
  marks = [pytest.mark.integration, *marks]
  # The runs of a sweep are alike, as are a run's sites. Tuning takes long.
  if '/runs/' in case or case.endswith(('/site-b', '/tune')):
    marks.append(pytest.mark.extended)
  return pytest.param(case, marks=marks)


@pytest.mark.integration
def test_the_tables_list_every_stored_run_and_sweep():
  folders = {x.parent.name for x in archives.HERE.glob(f'*/{archives.ARCHIVE}')}
  assert folders == {*archives.RELEASES}
  runs = {x for release in archives.RELEASES for x in stored_runs(release)}
  assert recorded().keys() == runs | SWEEPS.keys()
  assert {x.split('/runs/')[0] for x in runs if '/runs/' in x} == SWEEPS.keys()


@pytest.mark.parametrize(
  'case', [with_marks(x) for x in recorded() if x not in SWEEPS]
)
def test_a_run_is_read_as_in_its_reference(case):
  expected, found = recorded()[case], read_run(case)
  # Merging LoRA's adapters into the weights rounds differently on other CPUs.
  assert found.pop('export') == pytest.approx(expected.pop('export'), abs=1e-4)
  assert found == expected


@pytest.mark.parametrize('case', [with_marks(x) for x in SWEEPS])
def test_a_sweep_keeps_its_finished_runs(case):
  assert repeat_sweep(case) == recorded()[case]


def record():
  """Writes what the releases do, with one line for each run or sweep."""
  runs = [x for release in archives.RELEASES for x in stored_runs(release)]
  found = recorded()
  for case in [x for x in (*runs, *SWEEPS) if x not in found]:
    function = repeat_sweep if case in SWEEPS else read_run
    found[case] = releases.call(archives.reference(case), function, case)
  lines = (f' "{k}": {json.dumps(x)}' for k, x in found.items())
  RECORDED.write_text('{\n' + ',\n'.join(lines) + '\n}\n')


if __name__ == '__main__':
  if sys.argv[1:] != ['--record']:
    sys.exit(__doc__)
  record()
