"""Each stored run resumes with the state with which its `archives.reference` does.

A resume can lose an optimizer state or a data position, and still end with the
status `ok`. So these tests compare what enters each island's first step, and
what the syncer has restored; see `first_steps.py`. A finished run resumes with
more steps. A setting that selects an old behavior is named only where the
package still has it, and where the run was started with it.

`first_steps.json` holds what those releases do. This command records it with
their packages from git's history, for all runs or the named ones:

  python -m tests.compatibility.resume_test --record [RELEASE/RUN ...]
"""

from collections.abc import Callable
import importlib
import json
import os
import pathlib
import sys
import tempfile
from typing import NamedTuple
from unittest import mock

import portpicker
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.runs.corpus import positions
from diloco_jax.training import starting
from tests import releases
from tests.compatibility import archives
from tests.compatibility import first_steps

RECORDED = archives.HERE / 'first_steps.json'
# Restoring an island adopts newer fragments, which CPUs may round differently.
TOLERANCE = 1e-4
# Today's name of each built-in config that a stored run was started with.
CONFIGS = {
  'muloco': 'muon_int4',
  'isoloco': 'isotropic_merge',
  'sparseloco': 'topk_messages',
}


# These asynchronous islands now share one budget, which gives their schedule this step.
# Version 0.10.0 finds the same with its newest rules, but kept these runs' own.
SHARED_STEP = {'fb0ec495/outage': 38, 'bf78f2da/async': 24}


class Resume(NamedTuple):
  """How a stored run is resumed.

  Attributes:
    call: Resumes the run in the folder of that name. With `in_processes`, it
      instead returns the command lines that do so.
    participants: The number of islands and of the syncer's shards.
    in_processes: Whether the islands are processes.
  """

  call: Callable[[str], object]
  participants: int = 3
  in_processes: bool = False


def flags(*settings):
  return [f'--config.{x}' for x in settings]


def train_words(workdir, *settings, config='config.py'):
  given = flags('steps=96', *settings)
  return ['train', f'--config={config}', f'--workdir={workdir}', *given]


def command(*settings, participants=3):
  def call(name):
    main.main(['', *train_words(name, *settings)])

  return Resume(call, participants)


def processes(*settings, participants=3):
  return Resume(lambda x: [train_words(x, *settings)], participants, True)


def bucket(*settings, config='config.py'):
  def call(name):
    with archives.in_bucket(name) as url:
      main.main(['', *train_words(url, *settings, config=config)])

  return Resume(call)


def after_virtual_time(*settings, participants):
  """A finished run in virtual time has no checkpoint, and continues in threads."""

  def call(name):
    pathlib.Path(name, 'token').write_text('0' * 32)
    main.main(['', *train_words(name, THREADS, *settings)])

  return Resume(call, participants)


def sites_words(name):
  address = f'127.0.0.1:{portpicker.pick_unused_port()}'
  os.remove(f'{name}/syncer.address')
  syncer = ['syncer', *train_words(name, 'sync.islands_max=3')[1:]]
  commands = [[*syncer, f'--advertise={address}']]
  for site, path in ('site-a', 'corpus.txt'), ('site-b', 'sums.txt'):
    words = ['island', f'--invite={site}.invite', f'--workdir={site}']
    own = flags(f'data.path={path}', 'data.cache_dir=cache')
    commands.append([*words, f'--syncer={address}', *own])
  return commands


def shared_tokens_words(name):
  """Resumes the sites of a release's `stored_commands.py`, with their invitations."""
  module = importlib.import_module('stored_commands')
  address = f'127.0.0.1:{portpicker.pick_unused_port()}'
  os.remove(f'{name}/syncer.address')
  syncer = [*module.SYNCER, *flags('steps=96'), f'--advertise={address}']
  sites = ([*module.island(x), f'--syncer={address}'] for x in module.SITES)
  return [syncer, *sites]


def own_loops_words(name):
  """Starts only the syncer, because a user's loop restores its own state."""
  os.remove(f'{name}/syncer.address')
  words = train_words(
    name, 'sync.fragments=2', 'sync.period=8', 'outer.momentum=0.5',
    'metrics.status_port=-1', 'launch.port=0', config='connect',
  )  # fmt: skip
  return [['syncer', *words[1:]]]


def with_source(setting, *settings):
  """Repeats the stored path of an earlier run, which no longer exists."""

  def call(name):
    stored = json.loads(pathlib.Path(name, 'config.json').read_text())
    source = f'{setting}={stored["config"][setting]}'
    main.main(['', *train_words(name, source, *settings)])

  return Resume(call)


def users(function, *arguments, participants=3, **settings):
  """Calls a function of the release's `stored_task.py`, by default with the name."""

  def call(name):
    module = importlib.import_module('stored_task')
    getattr(module, function)(*arguments or [name], **settings)

  return Resume(call, participants)


def users_in_threads(settings):
  """Continues a finished run in virtual time of `stored_task.py` in threads."""

  def call(name):
    module = importlib.import_module('stored_task')
    config = module.get_config(settings | {'steps': 96})
    pathlib.Path(name, 'token').write_text('0' * 32)
    diloco_jax.run(module.make_task, config, 'threads', name)

  return Resume(call)


def has_old_switches():
  """Version 0.10.0 refuses a resume that omits a switch that the user had set."""
  return 'fixed_references' in diloco_jax.config.default_config().inner


def stored_call(name):
  """Repeats a call of a release's `stored_task.py`."""
  module = importlib.import_module('stored_task')
  module.train(name, **module.old_switches(name) if has_old_switches() else {})


def stored_words(name):
  """Returns a command line of a release's `stored_commands.py`."""
  module = importlib.import_module('stored_commands')
  words = [*module.train(name)]
  if has_old_switches():
    words += module.old_switches(name)
  if name in CONFIGS and not releases.is_unpacked():
    words[1] = f'--config={CONFIGS[name]}'
  return words


THREADS, PROGRAM = 'launch.runtime=threads', 'launch.runtime=one_program'
MIXTURE = 'data.path=', 'data.mixture=3 corpus.txt, 1 sums.txt'
INT4 = 'sync.upload=int4', 'sync.download=int4'
RULE = (
  'sync.island_rule=stored_rule:make', 'sync.adopt=overwrite',
  'sync.fragments=2',
)  # fmt: skip
WSD = (
  *MIXTURE, THREADS, 'inner.schedule=wsd', 'inner.decay_fraction=0.9',
  'inner.optimizer=muon', 'checkpoint.keep_every=16',
)  # fmt: skip
SITES = Resume(sites_words, in_processes=True)
STORED = Resume(lambda x: main.main(['', *stored_words(x)]))

RESUMES = {
  'v0_1_0/run': processes(),
  'v0_1_0/run:threads': command(THREADS),
  'f1fb748/run': processes(),
  'f1fb748/bucket': bucket(config='bucket_config.py'),
  'c79ef4d/unfinished': command(*INT4, 'steps=24'),
  'c79ef4d/isoloco': command('sync.merge=isotropic'),
  'c79ef4d/sparseloco': command(
    'sync.upload=topk', 'sync.download=topk', 'sync.topk=240',
    'sync.error_feedback=True', 'sync.error_decay=0.8', 'sync.merge=mean',
  ),
  'c79ef4d/lora': command(
    'init_from=hf:tests/tiny', 'lora.rank=2', 'data.path=chat.jsonl',
    'data.sequence=48', 'model.width=24', 'model.depth=2', 'model.heads=4',
    'inner.optimizer=muon',
  ),
  'd643459/unequal': command(
    THREADS, 'launch.unequal=1.launch.speed=0.5,1.data.path=sums.txt'
  ),
  'd643459/sites': SITES,
  'd643459/connect': Resume(own_loops_words, 1, in_processes=True),
  '6b95758/sharded': processes('sync.shards=2', participants=4),
  '6b95758/sharded:threads': command(THREADS, 'sync.shards=2', participants=4),
  '6b95758/sites': SITES,
  '25ae3249/packed': command(THREADS, *MIXTURE, *INT4),
  '25ae3249/program': command(PROGRAM, *MIXTURE),
  '25ae3249/sites': SITES,
  'fb0ec495/parent': command(*WSD),
  'fb0ec495/branch': with_source('branch_from', *WSD, 'inner.lr=0.01'),
  'fb0ec495/outage': after_virtual_time(
    'islands=4', 'preset=async_diloco', 'sync.fragments=1', 'sync.period=4',
    'inner.warmup_steps=48', participants=5,
  ),
  'fb0ec495/token_ids': command(PROGRAM, 'data.path=ids'),
  'fb0ec495/sites': SITES,
  'bf78f2da/rule': command(THREADS, *RULE),
  'bf78f2da/program': command(PROGRAM, *RULE, 'data.path=ids'),
  'bf78f2da/stage': with_source(
    'init_from', PROGRAM, 'data.path=ids', 'data.sequence=8'
  ),
  'bf78f2da/parallel': command(THREADS, 'preset=data_parallel', participants=2),
  'bf78f2da/async': command(THREADS, 'preset=async_diloco', 'sync.fragments=1'),
  'bf78f2da/outliers': after_virtual_time(
    'islands=3', 'sync.fragments=2', 'sync.limits.quarantine_s=10.0',
    participants=4,
  ),
  'bf78f2da/bucket': bucket(THREADS, 'checkpoint.keep_every=16'),
  'bf78f2da/sites': SITES,
  '3482ee0d/method': users('train', steps=96),
  '3482ee0d/async': users('train', steps=96),
  '3482ee0d/parallel': users('train', steps=96, participants=2),
  '3482ee0d/program': users('train', steps=96),
  '3482ee0d/trace': users_in_threads({'method': 'fedbuff'}),
  '4fe3ef9f/quorum': users('train', steps=96),
  '4fe3ef9f/parallel': users('train', steps=96, participants=2),
  '4fe3ef9f/program': users('train', steps=96),
  '4fe3ef9f/muloco': users_in_threads({'method': 'decoupled_muloco'}),
  '4fe3ef9f/islands': users('simulate'),
  '4fe3ef9f/job': users('simulate', participants=2),
  # A third machine is away, and returns only after further merges.
  '4fe3ef9f/trace': users('simulate'),
  '4fe3ef9f/paced': users('simulate'),
  '4fe3ef9f/stopped_sweep': users('sweep'),
  '8392a734/killed': Resume(lambda x: [stored_words(x)], in_processes=True),
  '8392a734/muloco': STORED,
  '8392a734/isoloco': STORED,
  '8392a734/sparseloco': STORED,
  '8392a734/revision_2': STORED,
  '8392a734/revision_2_program': STORED,
  '8392a734/revision_7_job': STORED._replace(participants=2),
  '8392a734/reader_1': STORED,
  '8392a734/reader_1_program': STORED,
  '8392a734/legacy_muon': STORED,
  '8392a734/legacy_muon_program': STORED,
  '8392a734/virtual': Resume(stored_call),
  '8392a734/job': Resume(stored_call, participants=2),
  '8392a734/program': Resume(stored_call),
  '8392a734/references_threads': Resume(stored_call),
  '8392a734/references_virtual': Resume(stored_call),
  '8392a734/references_program': Resume(stored_call),
  '8392a734/tune': Resume(
    lambda _: importlib.import_module('stored_task').tune()
  ),
  'ed7a9df1/killed': Resume(lambda x: [stored_words(x)], in_processes=True),
  'ed7a9df1/muon': STORED,
  'ed7a9df1/isotropic': STORED,
  'ed7a9df1/topk': STORED,
  'ed7a9df1/fedbuff': STORED,
  'ed7a9df1/text_job': STORED._replace(participants=2),
  'ed7a9df1/virtual': Resume(stored_call),
  'ed7a9df1/job': Resume(stored_call, participants=2),
  'ed7a9df1/program': Resume(stored_call),
  'ed7a9df1/references_threads': Resume(stored_call),
  'ed7a9df1/tune': Resume(
    lambda _: importlib.import_module('stored_task').tune()
  ),
  '0e846b4b/killed': Resume(lambda x: [stored_words(x)], in_processes=True),
  '0e846b4b/spes': STORED,
  '0e846b4b/stand_in': STORED,
  '0e846b4b/sites': Resume(shared_tokens_words, in_processes=True),
  '0e846b4b/threads': Resume(stored_call),
  '0e846b4b/job': Resume(stored_call, participants=2),
  '0e846b4b/program': Resume(stored_call),
  '0e846b4b/virtual': users_in_threads({
    'sync.upload_filter': 'stored_task:own_weights',
    'checkpoint.code_version': 'first',
  }),
  '0e846b4b/stages': users('train', steps=96),
  '0e846b4b/tune': Resume(
    lambda _: importlib.import_module('stored_task').tune()
  ),
}  # fmt: skip
# CI resumes these, which cover each old format once. The others are `extended`.
IN_CI = (
  'v0_1_0/run:threads', 'f1fb748/bucket', 'c79ef4d/unfinished', 'd643459/sites',
  '6b95758/sharded:threads', 'fb0ec495/branch', 'bf78f2da/parallel',
  '3482ee0d/parallel', '4fe3ef9f/islands', '4fe3ef9f/job', '0e846b4b/killed',
  '8392a734/muloco', '8392a734/revision_2', '8392a734/revision_7_job',
  '8392a734/reader_1_program', '8392a734/legacy_muon', '8392a734/virtual',
  '8392a734/references_virtual', '8392a734/tune', 'ed7a9df1/topk',
  '0e846b4b/stand_in', '0e846b4b/threads',
)  # fmt: skip


def observe(case):
  """Resumes a copy of a stored run, and returns its first steps."""
  resume = RESUMES[case]
  release, _, name = case.partition(':')[0].partition('/')
  with (
    tempfile.TemporaryDirectory() as scratch,
    archives.entered(release, pathlib.Path(scratch, 'runs').resolve()),
  ):
    folder = pathlib.Path(scratch, 'observed')
    folder.mkdir()
    if resume.in_processes:
      package = pathlib.Path(diloco_jax.__file__).parents[1]
      paths = os.pathsep.join(map(str, [package, releases.ROOT]))
      environment = os.environ | {'PYTHONPATH': paths}
      first_steps.observe_commands(
        folder, resume.participants, resume.call(name), environment
      )
    else:
      with first_steps.observing(folder, resume.participants):
        resume.call(name)
    found = first_steps.read(folder)
  assert len(found) == resume.participants, f'only {[*found]} began'
  return found


def differences(case):
  """Returns what differs from version 0.10.0, with both values."""
  expected = json.loads(RECORDED.read_text())[case]
  found = observe(case)
  assert found.keys() == expected.keys()
  return {
    f'{who}.{name}': {'found': found[who][name], 'expected': value}
    for who, values in expected.items()
    for name, value in values.items()
    if found[who][name] != pytest.approx(value, abs=TOLERANCE)
  }


def with_marks(case):
  marks = [pytest.mark.integration]
  if RESUMES[case].in_processes:
    marks.append(pytest.mark.slow)
  if case not in IN_CI:
    marks.append(pytest.mark.extended)
  return pytest.param(case, marks=marks)


@pytest.mark.parametrize('case', [with_marks(x) for x in RESUMES])
def test_a_run_resumes_as_in_its_reference(case):
  found = {name: x['found'] for name, x in differences(case).items()}
  islands = range(RESUMES[case].participants - 1) if case in SHARED_STEP else ()
  assert found == {f'island_{k}.step': SHARED_STEP[case] for k in islands}


def test_every_resume_is_recorded():
  assert json.loads(RECORDED.read_text()).keys() == RESUMES.keys()


@pytest.mark.integration
def test_a_lost_data_position_is_noticed():
  of = positions.Position.of

  def from_the_start(start):
    position = of(start)
    return position._replace(samples=position.samples._replace(begin=0))

  with mock.patch.object(positions.Position, 'of', from_the_start):
    found = differences('8392a734/virtual')
  assert found.keys() == {'island_0.batch', 'island_1.batch'}


@pytest.mark.integration
def test_a_new_inner_optimizer_state_is_noticed():
  first_state = starting.first_state

  def with_new_optimizer(step, start, params, *args, **kwargs):
    state = first_state(step, start, params, *args, **kwargs)
    return state._replace(optimizer=step.optimizer.init(params))

  with mock.patch.object(starting, 'first_state', with_new_optimizer):
    found = differences('8392a734/virtual')
  assert found.keys() == {'island_0.optimizer', 'island_1.optimizer'}


@pytest.mark.integration
def test_a_lost_outer_momentum_is_noticed():
  restore = first_steps.Store.restore

  def without_momentum(store, order, *args):
    restore(store, order._replace(momentum=False), *args)

  with mock.patch.object(first_steps.Store, 'restore', without_momentum):
    found = differences('8392a734/virtual')
  assert [x.partition('.')[2] for x in found if 'syncer' in x] == ['optimizer']


def record(cases):
  """Writes what the releases do, with one line for each participant."""
  known = json.loads(RECORDED.read_text()) if RECORDED.exists() else {}
  known |= {x: releases.call(archives.reference(x), observe, x) for x in cases}
  blocks = []
  for case in filter(known.__contains__, RESUMES):
    lines = (f'  "{k}": {json.dumps(x)}' for k, x in known[case].items())
    blocks.append(f' "{case}": {{\n' + ',\n'.join(lines) + '\n }')
  RECORDED.write_text('{\n' + ',\n'.join(blocks) + '\n}\n')


if __name__ == '__main__':
  if sys.argv[1:2] != ['--record']:
    sys.exit(__doc__)
  record(sys.argv[2:] or RESUMES)
