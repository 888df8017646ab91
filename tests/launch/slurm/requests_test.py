"""The flags of `slurm`, and what its jobs do without a real cluster."""

import contextlib
import io
import os
import shlex
import subprocess
import threading
from unittest import mock

import pytest

from diloco_jax import main
from diloco_jax.config.schema import RestartOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.slurm import hosts
from diloco_jax.launch.slurm import jobs
from diloco_jax.launch.slurm import requests
from diloco_jax.launch.slurm import supervision
from diloco_jax.runs.directory import prepare
from diloco_jax.runtimes.processes.hosts import Order
from diloco_jax.telemetry.process_table import EXIT_HOST_LOST


def launch(workdir, *flags):
  words = '--config=quickstart', f'--workdir={workdir}', '--dry_run'
  with contextlib.redirect_stdout(io.StringIO()) as out:
    code = main.main(['', 'slurm', *words, *flags])
  return code, out.getvalue()


@pytest.mark.parametrize(
  ('time', 'wanted'),
  [
    ('90', 5400),
    ('1:30', 90),
    ('2:00:01', 7201),
    ('1-2', 93_600),
    ('1-0:3', 86_580),
  ],
)
def test_time_formats(time, wanted):
  assert requests.seconds(time) == wanted


@pytest.mark.parametrize(
  ('flags', 'exported'),
  [([], 'ALL,MY_TOKEN'), (['--sbatch=--export NONE'], 'MY_TOKEN')],
)
def test_jobs_get_the_variables_of_env_by_name(tmp_path, flags, exported):
  with mock.patch.dict('os.environ', MY_TOKEN='hunter2'):
    code, text = launch(tmp_path / 'run', '--env=MY_TOKEN', *flags)
    assert launch(tmp_path / 'run', '--env=UNSET_TOKEN')[0] == 2
  assert code == 0 and 'hunter2' not in text
  # These are the syncer's job, its successor and an island's job.
  assert text.count(f' --export={exported} ') == 3


def test_gpus_without_a_corpus_get_a_warning(tmp_path, capsys):
  corpus = tmp_path / 'corpus.txt'
  corpus.write_text('text ' * 1000)
  for flags, warns in (([], True), ([f'--config.data.path={corpus}'], False)):
    assert launch(tmp_path / 'run', '--gpus=1', *flags)[0] == 0
    assert ('data.path is not set' in capsys.readouterr().err) == warns


def test_a_dry_run_prints_valid_commands_and_writes_nothing(tmp_path):
  workdir = tmp_path / "it's $(a) run"
  code, text = launch(
    workdir, '--gpus=h100:2', '--nodes=2', '--partition=gpu', '--time=2:00:00',
    '--sbatch=--account=lab', "--syncer_sbatch=-p cpu --mem-per-cpu='2G'",
  )  # fmt: skip
  assert code == 0
  assert not workdir.exists()
  subprocess.run(['bash', '-n'], input=text, text=True, check=True)
  syncer, island = (
    shlex.split(x) for x in text.splitlines() if x.startswith('sbatch')
  )
  assert {'--gres=gpu:h100:2', '--nodes=2', '--account=lab'} <= set(island)
  assert syncer.index('cpu') > syncer.index('--partition=gpu')
  assert not any(x.startswith(('--gres', '--mem=')) for x in syncer)
  assert '--coordinator=' in text
  assert 'JAX_PLATFORMS=cuda,cpu' in text
  assert '--dry_run' not in text


@pytest.mark.parametrize(
  ('flag', 'cause'),
  [
    ('--gpus=many', 'N or TYPE:N'),
    ('--time=2h', 'MINUTES'),
    ('--sbatch=--job-name=mine', 'the launcher sets it'),
    ("--island_sbatch=--qos='low", 'quotation'),
    ('--config.launch.address=0.0.0.0', 'launch.address'),
    ('--config.data.path=/no/such/corpus', 'no/such/corpus'),
    ('--gpus=3', 'data.batch'),
    ('--workdir=gs://bucket/run', 'all nodes share'),
  ],
)
def test_bad_input(tmp_path, capsys, flag, cause):
  assert launch(tmp_path / 'run', flag)[0] == 2
  assert cause in capsys.readouterr().err


def test_a_job_is_not_lost_while_slurm_does_not_answer(tmp_path, monkeypatch):
  monkeypatch.setattr(jobs, 'LIST_EVERY_S', 0)
  queue = jobs.Queue(tmp_path)
  with mock.patch.object(jobs, 'call', return_value='7;cluster\n'):
    job = jobs.Job(queue, queue.submit(jobs.Request('island_0', (), '')))
  with mock.patch.object(
    jobs, 'call', side_effect=jobs.SlurmError('timed out')
  ):
    assert (job.poll(), job.is_queued) == (None, True)
  with mock.patch.object(jobs, 'call', return_value='7|another|RUNNING|n0\n'):
    assert job.poll() == EXIT_HOST_LOST


@pytest.mark.parametrize(
  'option', ['-Mb', '-M b', '--clusters=b', '--cluster b']
)
def test_every_command_goes_to_the_named_cluster(tmp_path, option):
  name = requests.cluster(requests.Options(sbatch=f'--qos=x {option}'))
  with mock.patch.dict(os.environ):
    jobs.Queue(tmp_path).select_cluster(name, records=True)
  with mock.patch.dict(os.environ):
    jobs.Queue(tmp_path).select_cluster()  # As --cancel does.
    assert jobs.call('printenv', 'SLURM_CLUSTERS') == 'b\n'


def test_own_gpu_options_leave_no_conflicting_ones(tmp_path):
  own = '--cpus-per-gpu=2 --gpus-per-node=1'
  options = requests.Options(gpus='1', nodes=1, island_sbatch=own)
  job = requests.island(options, 1, jobs.Queue(tmp_path), 'x', (), tmp_path)
  assert not [x for x in job.options if x.startswith('--gres')]
  srun = 'srun() { echo ${SRUN_CPUS_PER_TASK-unset}; exit; }\n'
  assert jobs.call('bash', stdin=srun + job.script) == 'unset\n'
  script = f'SLURM_CPUS_PER_TASK=3; {srun}{job.script}'
  assert jobs.call('bash', stdin=script) == '3\n'


def test_a_job_for_drained_nodes_is_accepted(tmp_path):
  answers = [
    jobs.SlurmError('Requested node configuration is not available'),
    '7',
    'ReqNodeNotAvail',
    '',
  ]
  with mock.patch.object(jobs, 'call', side_effect=answers) as call:
    jobs.Queue(tmp_path).check(jobs.Request('x', (), ''))
  assert call.call_args.args == ('scancel', '--quiet', '7')


def test_a_few_nodes_with_faulty_gpus_are_excluded(tmp_path):
  queue, log = jobs.Queue(tmp_path), tmp_path / 'log'
  options = requests.Options(nodes=1, sbatch='-x mine')
  codes = []
  with mock.patch.object(hosts, 'own_address'):
    cluster = hosts.SlurmHosts(queue, options, 1)
  for k in range(1, 6):
    with mock.patch.object(jobs, 'call', return_value=str(k)) as call:
      job, _ = cluster.start(Order('island', 0, 0, (), log, {}))[:2]
      submitted = call.call_args.args
      log.write_text(f'the GPUs of this process (job {k} on node n{k}): none\n')
      queue.exit_file(k).write_text('2')
      codes.append(job.poll())
  assert codes == [EXIT_HOST_LOST] * 4 + [2]
  assert submitted[-1] == '--exclude=mine,n1,n2,n3,n4'


@pytest.mark.parametrize(
  'error', [OSError('stale handle'), UserError([Problem('x', '', '', '')])]
)
def test_a_syncer_waits_for_the_lock_and_keeps_its_successor(tmp_path, error):
  queue = mock.Mock(folder=tmp_path, jobs=list, command=lambda _: ['sbatch'])
  run = mock.Mock(
    **{'launch.restart': RestartOptions(), 'metrics.status_port': -1}
  )
  threading.Timer(0.3, prepare.Lock(tmp_path).release).start()

  def train_on(*args):
    prepare.Lock(tmp_path).release()
    raise error

  with (
    mock.patch.object(supervision.runtime, 'train_on', train_on),
    mock.patch.object(supervision, 'cancel_others') as cancel,
    mock.patch('signal.signal'),
    pytest.raises(type(error)) as raised,
  ):
    supervision.supervise(
      run, tmp_path, queue, None, jobs.Request('syncer', (), '')
    )
  assert raised.value is error
  assert cancel.called == isinstance(error, UserError)
