"""The TPU launcher against a stand-in cloud whose services only pretend."""

import contextlib
import re
import socket
import threading

import pytest

from diloco_jax.launch.cloud import failures
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import services
from diloco_jax.telemetry import metrics
from tests.launch.cloud import gcloud_stand_in
from tests.launch.cloud import harness
from tests.launch.cloud.gcloud_stand_in import INSTANCE
from tests.launch.cloud.gcloud_stand_in import NODE
from tests.launch.cloud.gcloud_stand_in import REQUEST
from tests.launch.cloud.harness import SYNCER

pytestmark = pytest.mark.integration

# It stands for `python -m diloco_jax VERB`. The file VERB.exit makes it exit.
PROGRAM = """
printf '%s\\n' "${@:4}" > $3.new && mv $3.new $3.arguments
echo "$3 says hello"
printf %s "$MY_TOKEN" > $3.token
echo $MEMLOCK >> $3.starts
[[ $3 != report ]] || exit 0
[[ $3 != syncer || -e run ]] || { mkdir run; echo $$ > run/token; }
until [[ -s $CLOUD/$3.exit ]]; do sleep 0.05; done
exit $(< "$CLOUD/$3.exit")
"""
OURS = {gcloud.LABEL: 'diloco'}
QUERY = re.compile(
  r" (list|describe) .*--format=json|'--command=echo diloco_jax_status "
)
METRICS = re.compile(r'run/\S*syncer\.jsonl')
FITS = '--config.data.batch=16'


@pytest.fixture
def cloud(tmp_path):
  with socket.create_server(('127.0.0.1', 0), backlog=4096) as syncer:
    found = harness.Harness(tmp_path, syncer.getsockname()[1])
    harness.write_script(found.root / 'python', PROGRAM)
    with found.installed():
      yield found


def end(cloud, code, *verbs):
  for verb in verbs:
    (cloud.root / f'{verb}.exit').write_text(str(code))


def write_metrics(cloud, **row):
  """Appends a row to the file that the launcher's status command reads."""
  path = cloud.home(SYNCER) / METRICS.search('\n'.join(cloud.lines))[0]
  path.parent.mkdir(parents=True, exist_ok=True)
  with contextlib.closing(metrics.MetricsWriter(path)) as writer:
    writer.row(t_s=0.0, **row)


def let_checks_pass(cloud, count):
  before = cloud.count(SYNCER, 'NRestarts')
  cloud.until(lambda: cloud.count(SYNCER, 'NRestarts') > before + count)


def finish(cloud):
  write_metrics(cloud, ending=1)  # A syncer does so before islands finish.
  end(cloud, 0, 'evaluator', 'syncer', 'island')
  assert cloud.wait() == 0


def until_running(cloud, name, verb='island', worker=0):
  cloud.until(lambda: cloud.read(name, f'{verb}.starts', worker))


def without_digests(text):
  return re.sub(r'\S+ > installed.digest', '', text)


def test_every_command_that_changes_something_is_in_the_dry_run(cloud, capsys):
  cloud.start(FITS, '--dry_run')
  assert cloud.wait() == 0
  promised = without_digests(capsys.readouterr().out)
  cloud.start(FITS)
  until_running(cloud, 'diloco-0')
  finish(cloud)
  changes = [x for x in cloud.lines if not QUERY.search(x)]
  assert any('tpu-vm create' in x for x in changes)
  assert not [x for x in changes if without_digests(x) not in promised]


def test_slices_are_created_at_once_and_replaced_with_the_same_files(
  cloud, capsys
):
  both = threading.Barrier(2, timeout=harness.TIMEOUT_S)

  def meet(line):
    if 'tpu-vm create' in line and not cloud.count('tpu-vm create'):
      both.wait()

  cloud.before_line = meet
  config = cloud.clone / 'my config.py'
  config.write_text('from diloco_jax.config.builtin.tiny import get_config\n')
  odd = '--config.data.path=it\'s "a b"; $HOME ${x} `y` *'
  cloud.start(
    f'--config={config}', FITS, odd, '--slices=2', '--zone=full,b',
    '--accelerator_type=v5p-16', '--package=einops >= 0.8',
  )  # fmt: skip
  until_running(cloud, 'diloco-0')
  until_running(cloud, 'diloco-1', worker=1)
  until_running(cloud, SYNCER, 'evaluator')
  assert odd in cloud.read(SYNCER, 'syncer.arguments').splitlines()
  (cloud.root / 'newest').write_text('jax==2\n')
  (cloud.clone / 'dist' / services.WHEEL).write_text('')
  cloud.put(NODE, 'b', 'diloco-1', state='UNKNOWN')
  cloud.until(lambda: cloud.count('tpu-vm delete diloco-1'))
  until_running(cloud, 'diloco-1', worker=1)
  for name, worker in (('diloco-0', 0), ('diloco-1', 0), ('diloco-1', 1)):
    assert cloud.read(name, 'env/versions', worker) == 'jax==1\n'
    assert cloud.read(name, 'env/packages', worker).endswith('einops >= 0.8\n')
    assert cloud.read(name, 'token', worker) == cloud.read(SYNCER, 'run/token')
  assert cloud.read('diloco-0', 'island.starts') == 'infinity\n'
  arguments = cloud.read('diloco-1', 'island.arguments', 1).split()
  assert {'--index=1', '--config.mesh.processes=2'} <= set(arguments)
  finish(cloud)
  assert cloud.read(SYNCER, 'report.arguments') == '--workdir=run\n'
  said = capsys.readouterr().err
  assert 'no more capacity in the zone "full"' in said
  assert 'STILL BILLED: diloco-' in said


def test_queued_resources_move_on_and_are_cancelled_at_the_end(cloud, capsys):
  cloud.start(FITS, '--queued', '--spot', '--zone=a,b', '--slices=2')
  cloud.until(lambda: cloud.count('queued-resources create') == 2)
  failed = {'state': 'FAILED', 'failedData': {'error': {'message': 'Expired'}}}
  cloud.put(REQUEST, 'a', 'diloco-0', state=failed)
  cloud.until(lambda: cloud.get(REQUEST, 'b', 'diloco-0'))
  with cloud.paused:
    cloud.grant('b', 'diloco-0')
  until_running(cloud, 'diloco-0')
  cloud.put(NODE, 'b', 'diloco-0', state='PREEMPTED')
  cloud.until(lambda: cloud.count('create diloco-0', '--zone=b') == 2)
  finish(cloud)
  assert cloud.names() == {f'{INSTANCE}/a/{SYNCER}'}
  said = capsys.readouterr().err
  assert 'diloco-0 is FAILED in a. Expired' in said
  assert 'diloco-1: WAITING_FOR_RESOURCES in a' in said


def test_an_expired_flex_start_slice_is_requested_again(cloud):
  cloud.start(FITS, '--flex_start_hours=6', '--auto_delete')
  cloud.until(lambda: cloud.get(REQUEST, 'a', 'diloco-0'))
  with cloud.paused:
    cloud.grant('a', 'diloco-0')
  until_running(cloud, 'diloco-0')
  with cloud.paused:
    cloud.remove(NODE, 'a', 'diloco-0')
    cloud.put(REQUEST, 'a', 'diloco-0', state={'state': 'SUSPENDED'})
  cloud.until(lambda: cloud.count('create diloco-0', 'flex-start') == 2)
  finish(cloud)
  assert cloud.names() == {f'{INSTANCE}/a/{SYNCER}'}


@pytest.mark.parametrize('code', [2, pytest.param(1, marks=pytest.mark.slow)])
def test_a_syncer_that_fails_shows_its_log(cloud, capsys, code):
  cloud.start(FITS, '--auto_delete', '--noevaluator')
  until_running(cloud, 'diloco-0')
  end(cloud, code, 'syncer')
  assert cloud.wait() == code
  assert 'syncer says hello' in capsys.readouterr().err
  assert cloud.names() == {f'{INSTANCE}/a/{SYNCER}'}
  assert not cloud.read(SYNCER, 'evaluator.starts')


def test_a_syncer_is_started_again_after_an_outage_of_its_bucket(cloud):
  cloud.start(FITS, '--noevaluator', '--slices=1', '--workdir=gs://bucket/run')
  until_running(cloud, 'diloco-0')

  def end_outage(line):
    if 'diloco_jax syncer' in line:
      (cloud.root / 'syncer.exit').unlink()

  cloud.before_line = end_outage
  end(cloud, 2, 'syncer')
  cloud.until(lambda: len(cloud.read(SYNCER, 'syncer.starts').split()) > 1)
  finish(cloud)
  assert len(cloud.read(SYNCER, 'syncer.starts').split()) == 2


@pytest.mark.parametrize('code', [1, pytest.param(2, marks=pytest.mark.slow)])
def test_an_island_that_keeps_failing_ends_the_wait(cloud, capsys, code):
  end(cloud, code, 'island')
  cloud.start(FITS, '--noevaluator')
  assert cloud.wait() == 1
  said = capsys.readouterr().err
  assert f'(failure {failures.LIMIT} of {failures.LIMIT})' in said
  assert 'island says hello' in said
  assert 'STILL BILLED: diloco-0' in said


@pytest.mark.parametrize('flags', [[], ['--workdir=gs://bucket/run']])
def test_slices_are_left_alone_while_the_run_ends(cloud, capsys, flags):
  cloud.start(FITS, '--noevaluator', *flags)
  until_running(cloud, 'diloco-0')
  write_metrics(cloud, ending=1)
  end(cloud, 0, 'island')
  let_checks_pass(cloud, 3 * failures.LIMIT)  # The last snapshot is large.
  assert len(cloud.read('diloco-0', 'island.starts').split()) == 1
  cloud.put(NODE, 'a', 'diloco-0', state='PREEMPTED')
  let_checks_pass(cloud, 3)
  finish(cloud)
  assert cloud.count('tpu-vm create') == 1
  said = capsys.readouterr().err
  assert 'diloco-syncer: not admitting islands' in said
  assert 'failure 1' not in said


def test_an_island_that_left_is_restarted_once_the_run_is_known_to_go_on(cloud):
  def refuse_syncer(line):
    if SYNCER in line and 'NRestarts' in line:
      raise gcloud_stand_in.GcloudError('Connection timed out')

  def clear_exit(line):
    if 'diloco_jax island' in line:
      (cloud.root / 'island.exit').unlink(missing_ok=True)

  cloud.start(FITS, '--noevaluator')
  until_running(cloud, 'diloco-0')
  write_metrics(cloud, ending=1)
  let_checks_pass(cloud, 1)
  write_metrics(cloud, ending=0)  # Lost steps have reopened the run.
  let_checks_pass(cloud, 1)
  cloud.before_line = refuse_syncer
  let_checks_pass(cloud, 1)
  end(cloud, 0, 'island')
  let_checks_pass(cloud, 3 * failures.LIMIT)
  assert cloud.count('diloco_jax island') == 1
  cloud.before_line = clear_exit
  cloud.until(lambda: len(cloud.read('diloco-0', 'island.starts').split()) == 2)
  finish(cloud)


@pytest.mark.slow
def test_a_stopped_machine_is_started_and_a_lost_one_ends_the_run(
  cloud, capsys
):
  cloud.start(FITS, '--stall_s=0')
  until_running(cloud, 'diloco-0')
  cloud.until(lambda: cloud.count('journalctl', 'diloco-0'))
  with cloud.paused:
    cloud.power_off(SYNCER)
    cloud.put(INSTANCE, 'a', SYNCER, status='TERMINATED')
  cloud.until(lambda: len(cloud.read(SYNCER, 'syncer.starts').split()) == 2)
  with cloud.paused:
    cloud.remove(INSTANCE, 'a', SYNCER)
  assert cloud.wait() == 1
  said = capsys.readouterr().err
  assert 'NO PROGRESS' in said
  assert 'and the run directory with it' in said


def test_a_lost_machine_is_created_again_with_a_bucket(cloud):
  cloud.start(FITS, '--workdir=gs://bucket/run')
  until_running(cloud, 'diloco-0')
  (cloud.root / 'newest').write_text('jax==2\n')
  with cloud.paused:
    cloud.remove(INSTANCE, 'a', SYNCER)
  until_running(cloud, SYNCER, 'evaluator')
  assert cloud.read(SYNCER, 'env/versions') == 'jax==1\n'
  assert '[gcs,text]' in cloud.read(SYNCER, 'env/packages')
  assert cloud.count('instances create', 'storage-rw') == 2
  arguments = cloud.read('diloco-0', 'island.arguments').split()
  assert '--token_file=gs://bucket/run/token' in arguments
  finish(cloud)
  assert cloud.read('diloco-0', 'island.starts') == 'infinity\n'


@pytest.mark.slow
def test_a_rerun_restarts_the_services_only_for_new_settings(cloud):
  def starts():
    hosts = ((SYNCER, 'syncer'), ('diloco-0', 'island'))
    return [len(cloud.read(x, f'{verb}.starts').split()) for x, verb in hosts]

  cloud.start(FITS)
  until_running(cloud, 'diloco-0')
  cloud.abort()
  cloud.lines.clear()
  cloud.start(FITS)
  cloud.until(lambda: cloud.count('diloco-0', 'NRestarts') > 1)
  cloud.abort()
  assert starts() == [1, 1]
  cloud.start(FITS, '--config.steps=9')
  cloud.until(lambda: starts() == [2, 2])
  assert '--config.steps=9' in cloud.read(SYNCER, 'syncer.arguments')


def test_only_what_the_launcher_created_is_deleted(cloud, capsys):
  cloud.add_slice('a', 'diloco-0')  # The user's own, which is then preempted.
  cloud.put(NODE, 'a', 'diloco-0', state='PREEMPTED')
  cloud.add_slice('a', 'other-0', labels={gcloud.LABEL: 'other'})
  cloud.put(INSTANCE, 'a', 'database', status='RUNNING')
  others = cloud.names()
  cloud.add_slice('b', 'diloco-7', labels=OURS)
  cloud.start(FITS, '--zone=a,b', '--slices=2', '--queued')
  cloud.until(lambda: cloud.count('diloco-1', 'create'))
  let_checks_pass(cloud, 4)
  cloud.abort()
  cloud.grant('a', 'diloco-1')
  said = capsys.readouterr().err
  assert 'diloco-7 is beyond --slices' in said
  assert 'a PREEMPTED resource without the label' in said
  before = cloud.names()
  for flags, left in (
    (['--delete=all', '--dry_run'], before),
    (['--delete=slices'], others | {f'{INSTANCE}/a/{SYNCER}'}),
    (['--delete=all'], others),
  ):
    cloud.start('--zone=a,b', *flags)
    assert cloud.wait() == 0
    assert cloud.names() == left


def test_a_run_that_does_not_fit_creates_nothing(cloud, capsys):
  cloud.start('--config.mesh.fsdp=16', FITS)
  assert cloud.wait() == 2
  assert 'does not fit v5litepod-8' in capsys.readouterr().err
  assert not cloud.lines


def test_the_stand_in_rejects_an_unknown_flag():
  line = 'compute tpus tpu-vm list --format=json --project=p --zone=a --all'
  with pytest.raises(AssertionError, match='unrecognized'):
    gcloud_stand_in.parse(line.split())


@pytest.mark.parametrize(
  ('kind', 'folder'),
  [
    ('v5litepod-16', 'gs://bucket/run/compilation_cache'),
    ('v5litepod-8', '$HOME'),
  ],
)
def test_the_hosts_of_a_slice_share_one_compilation_cache(
  cloud, capsys, kind, folder
):
  flags = f'--accelerator_type={kind}', '--workdir=gs://bucket/run', '--dry_run'
  cloud.start('--config.data.batch=16', *flags)
  assert cloud.wait() == 0
  printed = capsys.readouterr().out
  assert f'JAX_COMPILATION_CACHE_DIR={folder}' in printed
  plain_client = '--setenv=GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT=false'
  assert (plain_client in printed) == ('gs://' in folder)
