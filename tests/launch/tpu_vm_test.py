"""The flags and the dry run of the TPU launcher. See also cloud/."""

import argparse
import pathlib
import shlex

import pytest

from diloco_jax import __version__
from diloco_jax.errors import UserError
from diloco_jax.launch import tpu_vm
from diloco_jax.launch.cloud import job
from diloco_jax.launch.cloud import options as cloud_options
from diloco_jax.planner import hardware
from tests.launch.cloud import gcloud_stand_in

TRANSCRIPT = pathlib.Path(__file__).parent / 'tpu_vm.txt'
WORDS = (
  '--config=experiments/configs/quickstart.py',
  '--project=mine',
  '--zone=us-west4-a',
  '--slices=2',
  '--spot',
)
DELETE = 'If its slice is PREEMPTED, TERMINATED, STOPPED, UNKNOWN:'
CREATE = 'If it has no slice:'
INSTALL = "If its slice does not have the run's files:"
START = 'If it is not running:'
IS_OVER = 'The run is complete when this prints something.'
FETCH = 'The launcher leaves the rest to you. To get the results:'


def steps(options):
  """Returns the commands of a dry run, by the comment above them."""
  found = {}
  for line in tpu_vm.script(options):
    if line.startswith('# '):
      lines = found[line.removeprefix('# ')] = []
    else:
      lines.append(line)
  return found


@pytest.mark.integration
def test_transcript(capsys):
  """To write it anew, run the command in its first line."""
  first, _, rest = TRANSCRIPT.read_text('utf-8').partition('\n')
  assert ' '.join(WORDS) in first
  assert tpu_vm.main([*WORDS, '--dry_run']) == 0
  assert capsys.readouterr().out.replace(__version__, 'X') == rest


@pytest.mark.parametrize(
  'word',
  [
    '--name=one two; three',
    '--zone=one two; three',
    '--zone=a,',
    '--project=one two; three',
    '--slices=0',
    '--port=70000',
    '--look_every_s=nan',
    '--workdir=runs/here',
  ],
)
def test_a_bad_value_is_refused(word, capsys):
  assert tpu_vm.main([*WORDS, '--dry_run', word]) == 2
  assert word.partition('=')[0] in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
  'words',
  [
    '--flex_start_hours=0',
    '--flex_start_hours=169',
    '--flex_start_hours=6 --spot',
    '--reservation=mine --spot',
    '--reservation=mine --flex_start_hours=6',
    '--reservation=',
    '--reservation_bound',
  ],
)
def test_an_impossible_request_for_capacity_is_refused(words, capsys):
  assert tpu_vm.main([*WORDS[:-1], '--dry_run', *words.split()]) == 2
  flag = '--reservation' if 'reservation' in words else '--flex_start_hours'
  assert flag in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
  ('words', 'wanted'),
  [
    (
      '--flex_start_hours=6',
      {'provisioning-model': 'flex-start', 'max-run-duration': '6h'},
    ),
    ('--reservation=mine', {'reservation': 'mine'}),
    (
      '--reservation=mine --reservation_bound',
      {'reservation': 'mine', 'provisioning-model': 'reservation-bound'},
    ),
  ],
)
def test_flex_start_and_reservations_are_queued(words, wanted):
  options = cloud_options.parse(
    [*WORDS[:-1], '--accelerator_type=v9-8', *words.split()]
  )
  lines = steps(options)
  command, _, flags = gcloud_stand_in.parse(shlex.split(*lines[CREATE])[1:])
  assert command == 'tpus queued-resources create'
  usual = 'accelerator-type node-id runtime-version labels project zone'
  assert {k: x for k, x in flags.items() if k not in usual.split()} == wanted
  assert 'queued-resources delete' in lines[DELETE][0]


def test_a_project_with_a_domain_and_an_unknown_slice_give_valid_commands():
  options = cloud_options.parse([
    '--config=quickstart', '--project=example.com:mine', '--zone=z', '--slices=1',
    '--name=old', '--accelerator_type=v9-8', '--version=image', '--config.sync.shards=2',
  ])  # fmt: skip
  lines = steps(options)
  for step in (CREATE, INSTALL, START, IS_OVER, FETCH, DELETE):
    for line in lines[step]:
      gcloud_stand_in.parse(shlex.split(line)[1:])
  host = 'old-syncer.z.c.mine.example.com.internal'
  assert f' --syncer={host}:8476,{host}:8477 ' in lines[START][0]


@pytest.mark.integration
def test_a_small_config_gets_the_smallest_machines():
  found = job.make(cloud_options.parse(WORDS))
  assert (found.slice.name, found.machine_type) == (
    'v5litepod-8',
    'n2-standard-8',
  )


@pytest.mark.integration
def test_a_large_config_gets_its_slices_and_sizes(tmp_path):
  flags = [
    '--config=lm_moe',
    '--config.data.tokenizer=only_there.json',
    '--config.data.path=gs://bucket/tokens',
    f'--copy={tmp_path}/missing',
  ]
  found = job.make(cloud_options.parse([*WORDS, *flags]))
  assert (found.slice.name, found.slice.hosts) == ('v5litepod-64', 16)
  # 6.8 G parameters take 25.5 GiB, and a checkpoint has outer momentum too.
  # The broadcasts and their history take two more models in memory.
  assert found.machine_type == 'n2-highmem-32'
  assert found.disk_gb > 4 * 2 * 25.5
  assert found.extras == ('gcs', 'text')
  (start,) = steps(found.options)[START]
  assert '--workdir=island --config.launch.island_checkpoints=false' in start
  assert ['islands write no checkpoints' in x for x in found.warnings] == [True]
  assert [x.where for x in found.problems] == [flags[-1]]


def test_the_consoles_name_of_a_v5e_is_translated_for_the_api():
  options = argparse.Namespace(accelerator_type='v5e-8', version='')
  assert job._slice(options, '') == hardware.find('v5litepod-8')


@pytest.mark.parametrize(
  'words',
  [
    '--network --dry_run',
    '--delete=all --service_account -dry_run',
    '--dry_run --package',
    '--undefok=sopt --sopt',
  ],
)
def test_no_flag_is_swallowed(words):
  with pytest.raises(UserError):
    cloud_options.parse([*WORDS, *words.split()])
