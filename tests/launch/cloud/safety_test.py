"""The TPU launcher wastes no money, and deletes nothing that is healthy."""

import os
import shlex
import stat
from unittest import mock

import httpx
import huggingface_hub
from huggingface_hub import errors as hub_errors
import pytest

from diloco_jax.errors import UserError
from diloco_jax.launch import tpu_vm
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import job
from diloco_jax.launch.cloud import options as cloud_options
from diloco_jax.launch.cloud import slices
from diloco_jax.planner import sizing
from tests.data import object_store
from tests.launch.cloud import gcloud_stand_in
from tests.launch.cloud import supervisor_test as base
from tests.launch.cloud.gcloud_stand_in import INSTANCE
from tests.launch.cloud.gcloud_stand_in import NODE
from tests.launch.cloud.gcloud_stand_in import REQUEST
from tests.launch.cloud.harness import SYNCER

cloud = base.cloud
FLAGS = (base.FITS, '--noevaluator', '--auto_delete')
SECRET = 'hunter2 "a" \'b\' $HOME `c` \\n\nd'


def running(cloud, *flags):
  cloud.start(*FLAGS, *flags)
  base.until_running(cloud, 'diloco-0')
  base.write_metrics(cloud, members=[0], ending=0)
  base.let_checks_pass(cloud, 2)


def starts(cloud):
  return len(cloud.read('diloco-0', 'island.starts').split())


@pytest.mark.integration
def test_variables_reach_every_machine_and_nothing_else(
  cloud, capsys, monkeypatch
):
  monkeypatch.setenv('MY_TOKEN', SECRET)
  cloud.start(base.FITS, '--env=MY_TOKEN', '--dry_run')
  assert cloud.wait() == 0
  cloud.start(base.FITS, '--env=MY_TOKEN', '--accelerator_type=v5p-16')
  base.until_running(cloud, 'diloco-0', worker=1)
  base.until_running(cloud, SYNCER, 'evaluator')
  assert cloud.read('diloco-0', 'island.token', 1) == SECRET
  assert cloud.read(SYNCER, 'syncer.token') == SECRET
  assert cloud.read(SYNCER, 'evaluator.token') == SECRET
  mode = (cloud.home(SYNCER) / 'secrets.env').stat().st_mode
  assert stat.S_IMODE(mode) == 0o600
  base.finish(cloud)
  assert 'hunter2' not in ' '.join([*cloud.lines, *capsys.readouterr()])
  left = [x for x in cloud.clone.rglob('*') if x.is_file()]
  assert not [x for x in left if b'hunter2' in x.read_bytes()]


def test_a_value_in_the_flag_is_refused_unseen(capsys):
  words = ['--config=tiny', '--project=p', '--zone=a', '--env=A=hunter2']
  assert tpu_vm.main([*words, '--dry_run']) == 2
  assert 'hunter2' not in capsys.readouterr().err


@pytest.mark.parametrize(
  ('flag', 'cause'),
  [
    ('--env=UNSET_TOKEN', 'not set'),
    ('--config.metrics.wandb_project=p', '--env=WANDB_API_KEY'),
    ('--config.data.tokenizer=s3://b/t', '--env=AWS_SECRET_ACCESS_KEY'),
    ('--config.data.path=hf:lab/gated', '--env=HF_TOKEN'),
  ],
)
def test_a_missing_key_creates_nothing(cloud, capsys, flag, cause):
  reply = httpx.Response(401, request=httpx.Request('GET', 'http://hub'))
  gated = hub_errors.GatedRepoError('gated', response=reply)
  with mock.patch.object(huggingface_hub, 'auth_check', side_effect=gated):
    cloud.start(*FLAGS, flag)
    assert cloud.wait() == 2
  assert cause in capsys.readouterr().err
  assert not cloud.names()


@pytest.mark.integration
def test_an_outage_of_the_api_deletes_nothing(cloud, capsys):
  running(cloud)
  (cloud.root / 'outage').touch()
  before = cloud.count('instances list')
  cloud.until(lambda: cloud.count('instances list') > before + 5)
  with pytest.raises(UserError, match='503'):
    tpu_vm.cleanup.delete_run(
      cloud_options.parse(['--project=p', '--zone=a', '--delete=all']),
      cloud._shell,
    )
  (cloud.root / 'outage').unlink()
  base.let_checks_pass(cloud, 2)
  assert not cloud.count(' delete ')
  base.finish(cloud)


@pytest.mark.integration
@pytest.mark.parametrize(
  ('question', 'true', 'false'),
  [
    ('instances list', None, '[]'),
    ('tpu-vm list', 'READY', 'PREEMPTED'),
    ('tpu-vm list', 'v5litepod-8', 'v5p-8'),
    (f'ssh {SYNCER}', 'SubState=running', 'SubState=exited'),
    (f'ssh {SYNCER}', 'digest=', 'digest=0'),
    ('ssh diloco-0', 'digest=', 'digest=0'),
  ],
)
def test_one_wrong_reply_changes_nothing(cloud, question, true, false):
  running(cloud)
  real, lies = cloud.run, [false]

  def lie_once(words, *rest):
    reply = real(words, *rest)
    if lies and question in ' '.join(words):
      return reply.replace(true or reply, lies.pop())
    return reply

  with cloud.paused:
    cloud.run = lie_once
    cloud.lines.clear()
  cloud.until(lambda: not lies)
  cloud.until(lambda: cloud.count('ssh diloco-0') > 3)
  assert not cloud.exit_code.done()
  assert all(map(base.QUERY.search, list(cloud.lines)))


@pytest.mark.integration
def test_an_expired_login_ends_the_launcher_and_keeps_the_run(cloud, capsys):
  def refuse(line):
    if 'instances' in line:
      raise gcloud_stand_in.GcloudError('Please run: $ gcloud auth login')

  running(cloud)
  cloud.before_line = refuse
  assert cloud.wait() == 1
  assert 'gcloud is not logged in' in capsys.readouterr().err
  assert cloud.get(NODE, 'a', 'diloco-0')


def test_a_quota_error_is_not_retried_for_ever(cloud, capsys):
  cloud.start(*FLAGS, '--zone=noquota-a,noquota-b')
  assert cloud.wait() == 1
  assert cloud.count('tpu-vm create') == 6
  assert 'refused in every zone (RESOURCE_EXHAUSTED' in capsys.readouterr().err


def test_a_lack_of_capacity_is_waited_out(cloud):
  cloud.start(*FLAGS, '--zone=noquota-a,full-a')
  cloud.until(lambda: cloud.count('tpu-vm create') > 10)
  assert not cloud.exit_code.done()


@pytest.mark.integration
def test_a_queued_resource_that_is_refused_is_given_up(cloud):
  def refuse(line):
    if cloud.get(REQUEST, 'a', 'diloco-0'):
      error = {'message': "Quota limit 'TPUs' has been exceeded."}
      state = {'state': 'FAILED', 'failedData': {'error': error}}
      with cloud.paused:
        if cloud.get(REQUEST, 'a', 'diloco-0'):
          cloud.put(REQUEST, 'a', 'diloco-0', state=state)

  cloud.before_line = refuse
  cloud.start(*FLAGS, '--queued')
  assert cloud.wait() == 1
  assert cloud.count('queued-resources create') == 3


def test_the_cause_of_a_failed_command_can_be_judged():
  text = "ERROR: Quota 'CPUS' exceeded."
  with pytest.raises(UserError) as caught:
    tpu_vm.run_line(f'echo {shlex.quote(text)} >&2; exit 1')
  assert gcloud.is_permanent(gcloud.output_of(caught.value))
  assert gcloud.is_permanent('unrecognized arguments: --reservation=mine')
  assert not gcloud.is_permanent("Quota exceeded for quota metric 'Requests'")


def test_too_few_addresses_create_nothing(cloud, capsys):
  (cloud.root / 'quota').write_text('8')
  flags = *FLAGS, '--accelerator_type=v5litepod-16', '--slices=2'
  cloud.start(*flags)
  assert cloud.wait() == 2
  assert 'IN_USE_ADDRESSES' in capsys.readouterr().err
  assert not cloud.names()
  # Those of the run's own machines do not keep it from being supervised.
  cloud.put(INSTANCE, 'a', SYNCER, status='STAGING', labels=base.OURS)
  cloud.start(*flags)
  cloud.until(lambda: cloud.count('instances list') > 4)
  assert not cloud.exit_code.done()


@pytest.mark.integration
def test_an_unreachable_slice_is_replaced_once_it_stops_training(
  cloud, monkeypatch
):
  monkeypatch.setattr(slices, 'SILENT_S', 0.0)
  running(cloud)
  cloud.put(NODE, 'a', 'diloco-0', health='TIMEOUT')
  base.let_checks_pass(cloud, 8)
  assert not cloud.count(' delete ')
  base.write_metrics(cloud, members=[], ending=0)
  cloud.until(lambda: cloud.count('tpu-vm create') == 2)


@pytest.mark.integration
def test_a_hung_island_is_restarted_and_given_up_with_an_explicit_limit(
  cloud, capsys, monkeypatch
):
  monkeypatch.setattr(slices, 'SILENT_S', 0.0)
  running(cloud, '--stall_s=0', '--config.launch.restart.tries_max=8')
  assert starts(cloud) == 1
  base.write_metrics(cloud, members=[1, 10], ending=0)
  assert cloud.wait() == 1
  assert cloud.count('diloco_jax island') == 3
  assert 'diloco-0 has hung again' in capsys.readouterr().err
  assert cloud.names() == {f'{INSTANCE}/a/{SYNCER}'}


def planned(*settings):
  words = '--config=tiny', '--project=p', '--zone=a', base.FITS
  options = cloud_options.parse([*words, *(f'--config.{x}' for x in settings)])
  return job.make(options, measure=True)


@pytest.mark.parametrize(('name', 'count'), [('tpu7x-8', 1), ('v9z-8', 0)])
def test_only_a_type_that_the_api_lacks_is_refused(name, count):
  words = (
    '--config=tiny',
    '--project=p',
    '--zone=a',
    f'--accelerator_type={name}',
  )
  problems = job.make(cloud_options.parse(words)).problems
  assert ['Compute Engine' in x.fix for x in problems] == [True] * count


@pytest.mark.parametrize(
  ('flag', 'fix'),
  [
    ('--accelerator_type=ct6e-standard-4t', '--accelerator_type=v6e-4'),
    ('--accelerator_type=ct5p-hightpu-4t-tpu', '--accelerator_type=v5p-8'),
    ('--accelerator_type=ct9z-standard-2t', 'docs/tpu_vm.md'),
    ('--machine_type=ct6e-standard-8t', '--accelerator_type=v6e-8'),
  ],
)
def test_a_machine_type_of_a_tpu_creates_nothing(cloud, capsys, flag, fix):
  cloud.start(*FLAGS, flag)
  assert cloud.wait() == 2
  assert fix in capsys.readouterr().err
  assert not cloud.lines


def test_a_gcloud_without_alpha_creates_nothing(cloud, capsys):
  (cloud.root / 'no_alpha').touch()
  cloud.start(*FLAGS, '--reservation=mine')
  assert cloud.wait() == 2
  assert 'gcloud components install alpha' in capsys.readouterr().err
  assert not cloud.names()


def test_the_disk_must_hold_a_remote_corpus(monkeypatch):
  plain = planned().disk_gb
  with object_store.serve('gs') as store:
    store.put('text/a.jsonl.gz', os.urandom(1000))
    store.put('tokens/token_manifest.json', b'{}')
    store.put('tokens/0.bin', bytes(100_000))
    needs = sizing.Needs(1, 1, 70, 1000)
    monkeypatch.setattr(sizing, 'needs', lambda *_, **__: needs)
    monkeypatch.setattr(sizing, 'check_fit', lambda *_: None)
    monkeypatch.setattr(sizing, 'GIB', 10)
    (problem,) = planned(f'data.path={store.url}/text').problems
    assert '360 GiB' in problem.got and 'tokenize --out' in problem.fix
    tokens = planned(f'data.mixture=1 {store.url}/tokens')
  assert plain == job.DISK_GB and tokens.disk_gb == 1000 + 16
  assert not tokens.problems and not tokens.islands_save


def test_a_dry_run_does_not_list_the_corpus(capsys):
  words = '--config=tiny', '--project=p', '--zone=a', base.FITS, '--dry_run'
  with object_store.serve('gs') as store:
    assert tpu_vm.main([*words, f'--config.data.path={store.url}/text']) == 0
    assert not store.downloads
  assert 'Warning' not in capsys.readouterr().out


def test_a_corpus_of_unknown_size_gets_a_warning():
  (warning,) = planned('data.path=hf:lab/web').warnings
  assert 'the size of hf:lab/web is unknown' in warning
  assert not planned('data.path=hf:lab/web', 'data.limit=100').warnings


def test_an_exhausted_quota_and_a_missing_permission_are_permanent():
  assert gcloud.is_permanent("Quota 'TPUV5sLitepodPerProject' exhausted.")
  assert gcloud.is_permanent('User does not have permission to submit requests')
  assert not gcloud.is_permanent(
    'RESOURCE_EXHAUSTED: there is no more capacity'
  )
