"""The flags of `slurm`, and what its jobs do without a real cluster."""

import contextlib
import io
import shlex
import subprocess
from unittest import mock

import pytest

from diloco_jax import main
from diloco_jax.launch.slurm import jobs
from diloco_jax.launch.slurm import requests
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
  assert text.count(f' --export={exported} ') == 2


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
