"""The installed wheel runs on its own, without the source tree."""

import contextlib
import json
import os
import pathlib
from pydoc_data.topics import topics
import re
import shutil
import site
import subprocess
import sys
import sysconfig
import venv

import portpicker
import psutil
import pytest
import yaml

pytestmark = pytest.mark.integration

ROOT = pathlib.Path(__file__).resolve().parents[2]


def environment():
  return {k: v for k, v in os.environ.items() if k != 'PYTHONPATH'}


def copy_source(target):
  caches = shutil.ignore_patterns('__pycache__')
  shutil.copytree(ROOT / 'diloco_jax', target / 'diloco_jax', ignore=caches)
  for name in ('setup.py', 'pyproject.toml', 'README.md', 'LICENSE'):
    shutil.copy(ROOT / name, target)


def borrow_dependencies(prefix):
  # Python does not follow the .pth files in these directories, so an editable
  # installation of the source tree stays invisible.
  packages = sysconfig.get_path('purelib', 'venv', {'base': str(prefix)})
  paths = '\n'.join(site.getsitepackages())
  pathlib.Path(packages, 'dependencies.pth').write_text(paths, 'utf-8')


def run(*words, cwd):
  done = subprocess.run(
    words,
    cwd=cwd,
    env=environment(),
    capture_output=True,
    text=True,
    check=False,
  )
  assert done.returncode == 0, done.stdout + done.stderr
  return done.stdout


def files_in(package):
  return {
    path.relative_to(package)
    for path in package.rglob('*')
    if path.suffix in ('.py', '.js', '.css', '.html')
  }


@pytest.fixture(scope='module')
def prefix(tmp_path_factory):
  """A virtual environment with the wheel and this one's dependencies."""
  folder = tmp_path_factory.mktemp('installed')
  source, prefix = folder / 'source', folder / 'env'
  copy_source(source)
  pip = (sys.executable, '-m', 'pip', '--disable-pip-version-check')
  offline = ('--no-deps', '--no-index', '--no-cache-dir')
  run(*pip, 'wheel', *offline, '--no-build-isolation', source, cwd=folder)
  shutil.rmtree(source)
  (wheel,) = folder.glob('*.whl')
  venv.create(prefix, symlinks=True)
  target = f'--python={prefix}/bin/python'
  run(*pip, target, 'install', *offline, '--no-compile', wheel, cwd=folder)
  borrow_dependencies(prefix)
  return prefix


def test_the_wheel_is_complete(prefix, tmp_path):
  code = 'import diloco_jax; print(*diloco_jax.__path__, end="")'
  package = pathlib.Path(run(prefix / 'bin/python', '-c', code, cwd=tmp_path))
  assert package.is_relative_to(prefix)
  assert files_in(package) == files_in(ROOT / 'diloco_jax')
  text = run(prefix / 'bin/diloco-jax', 'train', '--help', cwd=tmp_path)
  assert 'quickstart' in text
  assert not list(prefix.rglob('*editable*'))


def test_an_editable_installation_is_found_beside_its_clone(tmp_path):
  clone, prefix, other = (tmp_path / x for x in ('diloco_jax', 'env', 'other'))
  copy_source(clone)
  (clone / 'experiments').mkdir()
  (other / 'diloco_jax').mkdir(parents=True)
  (other / 'diloco_jax/__init__.py').touch()
  venv.create(prefix, symlinks=True)
  borrow_dependencies(prefix)
  python = prefix / 'bin/python'
  run(
    python, '-m', 'pip', 'install', '--no-deps', '--no-index', '--no-compile',
    '--no-build-isolation', '--ignore-installed', '--editable', clone,
    cwd=tmp_path,
  )  # fmt: skip
  code = (
    'import diloco_jax, importlib.util as x; '
    'print(diloco_jax.__file__, x.find_spec("experiments"), end="")'
  )
  # Another checkout in the current folder still takes precedence.
  for folder, found in (tmp_path, clone), (prefix, clone), (other, other):
    printed = run(python, '-c', code, cwd=folder)
    assert printed == f'{found}/diloco_jax/__init__.py None'


@pytest.mark.slow
def test_the_quickstart_runs_from_an_empty_directory(prefix, tmp_path):
  run(
    prefix / 'bin/diloco-jax', 'train', '--config=quickstart', '--workdir=run',
    '--config.islands=2', '--config.steps=24', '--config.inner.warmup_steps=2',
    '--config.metrics.eval_every_s=0', '--config.metrics.final_eval_tokens=1024',
    cwd=tmp_path,
  )  # fmt: skip
  summary = json.loads((tmp_path / 'run/summary.json').read_text('utf-8'))
  assert summary['status'] == 'ok'
  assert (tmp_path / 'run/report.html').is_file()


def blocks(page, language):
  text = (ROOT / 'docs' / page).read_text('utf-8')
  return re.findall(rf'^```{language}\n(.*?)^```', text, re.M | re.S)


@pytest.fixture
def activated(prefix, monkeypatch):
  monkeypatch.setenv('PATH', str(prefix / 'bin'), prepend=os.pathsep)


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.usefixtures('activated')
def test_each_python_block_of_the_readme(tmp_path):
  printed = ''
  for k, code in enumerate(blocks('../README.md', 'py(?:thon|con)')):
    (folder := tmp_path / str(k)).mkdir()
    printed += run('python', '-c', code, cwd=folder)
  losses = re.findall(r'^(.*?) +1 of 1 +(\S+)', printed, re.M)
  assert {name for name, loss in losses if float(loss) < 2.6} == {
    'damped',
    'FedBuff',
    'data parallelism',
  }
  assert (tmp_path / '0/runs/mine/sweep.html').is_file()


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.usefixtures('activated')
def test_the_tutorial_of_the_first_run(tmp_path):
  trained, evaluated, sampled = (
    run('bash', '-ec', x, cwd=tmp_path)
    for x in blocks('first_steps.md', 'bash')
  )
  assert 'status ok' in trained
  assert float(re.search('^loss: (.*)', evaluated, re.M)[1]) == pytest.approx(
    1.6, abs=0.1
  )
  assert sampled.startswith('def ')
  (code,) = blocks('first_steps.md', 'python')
  assert run('python', '-c', code, cwd=tmp_path).startswith('133440 parameters')


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.usefixtures('activated')
def test_the_tutorial_of_the_transformation(tmp_path):
  code = '\n'.join(blocks('transformation.md', 'py(?:thon|con)'))
  expected = re.findall('^held-out MSE.*\n', code, re.M)
  code = re.sub('^>>> |^held-out MSE.*', '', code, flags=re.M)
  assert run('python', '-c', code, cwd=tmp_path) == ''.join(expected) != ''


def test_the_guide_to_pretraining_is_short():
  text = (ROOT / 'docs/pretraining.md').read_text('utf-8')
  assert len(text.split()) <= 1200


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.usefixtures('activated')
def test_the_guide_to_pretraining(tmp_path, monkeypatch):
  *steps, score = blocks('pretraining.md', 'bash')
  printed = ''.join(
    run('bash', '-ec', f'exec 2>&1\n{x}', cwd=tmp_path) for x in steps
  )
  print(printed)
  assert 'diverged' not in printed
  parent, cooled = map(float, re.findall('^loss: (.*)', printed, re.M))
  assert cooled < parent - 0.1
  runs = {
    x.parent.name: json.loads(x.read_text('utf-8'))
    for x in tmp_path.glob('runs/*/summary.json')
  }
  branches = {name: x.get('branch_step') for name, x in runs.items()}
  assert branches == {
    'main': None,
    'healed': 192,
    'cooldown': 288,
    'long': None,
  }
  for summary in runs.values():
    assert (summary['status'], summary.get('spikes')) == ('ok', None)
    assert summary['eval_loss'] < 2.5
  (rules,) = yaml.safe_load((tmp_path / 'prometheus.yml').read_text())[
    'rule_files'
  ]
  assert 'groups' in yaml.safe_load((tmp_path / rules).read_text())
  exported = json.loads((tmp_path / 'my_model/config.json').read_text())
  assert exported['max_position_embeddings'] == 256

  pytest.importorskip('lm_eval')
  scripts = sysconfig.get_path(
    'scripts'
  )  # Of the environment with the harness.
  monkeypatch.setenv('PATH', os.environ['PATH'] + os.pathsep + scripts)
  monkeypatch.setenv('HF_HUB_OFFLINE', '1')
  table = run('bash', '-ec', score, cwd=tmp_path)
  print(table)
  assert float(re.search(r'bits_per_byte.*?([\d.]+)', table)[1]) < 4


@pytest.mark.slow
@pytest.mark.usefixtures('activated')
def test_from_text_to_a_model_with_a_crash(tmp_path, monkeypatch):
  """The islands have empty folders, and one of them is SkyPilot's job."""
  monkeypatch.setenv('JAX_DISABLE_MOST_OPTIMIZATIONS', '1')
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path / 'cache'))
  small = 'toy --config.steps=192 --config.model.depth=1 --config.data.batch=4'
  plan, tokenize, _, invite, join, use, _ = (
    x.replace('125m', small).replace('islands=3', 'islands=2')
    for x in blocks('rented_gpus.md', 'bash')
  )
  home, first, second = (tmp_path / x for x in ('home', 'first', 'second'))
  for folder in home / 'text', first, second:
    folder.mkdir(parents=True)
  (home / 'text/topics.txt').write_text(''.join(topics.values()), 'utf-8')
  serve = run('bash', '-ec', plan.replace('=200', '=1e5'), cwd=home)
  address = f'127.0.0.1:{portpicker.pick_unused_port()}'
  serve = serve.splitlines()[-1].replace('HOST:8476', address)
  run('bash', '-ec', tokenize, cwd=home)
  with contextlib.ExitStack() as stack:

    def terminal(command, folder, **variables):
      process = subprocess.Popen(
        ['bash', '-c', command], cwd=folder, env=environment() | variables,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
      )  # fmt: skip
      stack.enter_context(process)
      stack.callback(process.kill)
      return process

    local = (
      '--config.launch.address=127.0.0.1 --config.launch.step_floor_ms=100'
    )
    syncer = terminal(f'exec {serve} {local}', home)
    assert any('invite each participant' in x for x in syncer.stdout)
    run('bash', '-ec', invite, cwd=home)
    shutil.copy(home / 'first.invite', first)
    other = invite.replace('first', 'second').strip() + ' --skypilot=job.yaml'
    run('bash', '-ec', other, cwd=home)
    job = yaml.safe_load((home / 'job.yaml').read_text())
    wheel, _ = job['file_mounts'].values()
    venv.create(second / 'env', symlinks=True)
    pip = (sys.executable, '-m', 'pip', f'--python={second}/env/bin/python')
    run(
      *pip,
      'install',
      '--no-deps',
      '--no-index',
      '--no-compile',
      wheel,
      cwd=second,
    )
    borrow_dependencies(second / 'env')
    secrets = dict.fromkeys(
      job['secrets'], (home / 'second.invite').read_text()
    )
    islands = [
      terminal(f'exec {join}', first),
      terminal(job['run'], second, HOME=str(second), **secrets),
    ]
    assert any(' | live islands 2' in x for x in syncer.stdout)
    (child,) = psutil.Process(islands[0].pid).children()
    child.kill()
    outputs = [x.communicate(timeout=300)[0] for x in (syncer, islands[1])]
    assert (syncer.returncode, islands[1].returncode) == (0, 0), outputs
    assert any('it restarts in' in x for x in islands[0].stdout)
    assert any('tokens from the syncer' in x for x in islands[0].stdout)
  assert re.search(r'tokens/s \| \w+ left', outputs[0])
  assert 'held-out loss' in outputs[1]
  evaluated = run('bash', '-ec', use, cwd=home)
  assert float(re.search('^bits_per_byte: (.*)', evaluated, re.M)[1]) < 3.5
  assert (home / 'my_model/tokenizer.json').is_file()
  status = run('diloco-jax', 'status', '--workdir=run', '--text', cwd=home)
  assert 'step 192/192' in status


OWN_MODEL = """
import itertools

import diloco_jax
from diloco_jax.tasks import NnxTask
from flax import nnx
import numpy as np


def batch(*seed):
  x = np.float32(np.random.default_rng(seed).normal(size=(32, 8)))
  return {'x': x, 'y': np.sin(x[:, :1] + x[:, 1:2])}


def batches(split, lease):
  if split != 'train':
    return [batch(99)]
  return (batch(lease.lane, k) for k in itertools.count(lease.begin // 32))


class Model(nnx.Module):
  def __init__(self, rngs):
    self.hidden = nnx.Linear(8, 32, rngs=rngs)
    self.head = nnx.Linear(32, 1, rngs=rngs)


def loss(model, batch):
  return ((model.head(nnx.tanh(model.hidden(batch['x']))) - batch['y']) ** 2).mean()


def make_task(config):
  return NnxTask(Model, loss, batches)


def get_config():
  config = diloco_jax.config.default_config()
  config.task, config.islands, config.steps = 'mine:make_task', 2, 300
  config.data.batch, config.launch.step_floor_ms = 32, 20.0
  return config
"""


@pytest.mark.slow
@pytest.mark.parametrize(
  'runtime', ['virtual', pytest.param('processes', marks=pytest.mark.extended)]
)
def test_one_flag_trains_a_users_model_with_muon(prefix, tmp_path, runtime):
  (tmp_path / 'mine.py').write_text(OWN_MODEL, 'utf-8')
  run(
    prefix / 'bin/diloco-jax', 'train', '--config=mine.py', '--workdir=run',
    f'--config.launch.runtime={runtime}', '--config.method=decoupled_muloco',
    cwd=tmp_path,
  )  # fmt: skip
  summary = json.loads((tmp_path / 'run/summary.json').read_text('utf-8'))
  assert summary['status'] == 'ok'
  assert summary['eval_loss'] < 0.1  # The best linear model has 0.22.
