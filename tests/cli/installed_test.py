"""The installed wheel runs on its own, without the source tree."""

import json
import os
import pathlib
import shutil
import site
import subprocess
import sys
import sysconfig
import venv

import pytest

ROOT = pathlib.Path(__file__).resolve().parents[2]


def run(*words, cwd):
  environment = {k: v for k, v in os.environ.items() if k != 'PYTHONPATH'}
  done = subprocess.run(
    words, cwd=cwd, env=environment, capture_output=True, text=True, check=False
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
  caches = shutil.ignore_patterns('__pycache__')
  shutil.copytree(ROOT / 'diloco_jax', source / 'diloco_jax', ignore=caches)
  for name in ('setup.py', 'pyproject.toml', 'README.md', 'LICENSE'):
    shutil.copy(ROOT / name, source)
  pip = (sys.executable, '-m', 'pip', '--disable-pip-version-check')
  offline = ('--no-deps', '--no-index', '--no-cache-dir')
  run(*pip, 'wheel', *offline, '--no-build-isolation', source, cwd=folder)
  shutil.rmtree(source)
  (wheel,) = folder.glob('*.whl')
  venv.create(prefix, symlinks=True)
  target = f'--python={prefix}/bin/python'
  run(*pip, target, 'install', *offline, '--no-compile', wheel, cwd=folder)
  # Python does not follow the .pth files in these directories, so an editable
  # installation of the source tree stays invisible.
  packages = sysconfig.get_path('purelib', 'venv', {'base': str(prefix)})
  paths = '\n'.join(site.getsitepackages())
  pathlib.Path(packages, 'dependencies.pth').write_text(paths, 'utf-8')
  return prefix


def test_the_wheel_is_complete(prefix, tmp_path):
  code = 'import diloco_jax; print(*diloco_jax.__path__, end="")'
  package = pathlib.Path(run(prefix / 'bin/python', '-c', code, cwd=tmp_path))
  assert package.is_relative_to(prefix)
  assert files_in(package) == files_in(ROOT / 'diloco_jax')
  text = run(prefix / 'bin/diloco-jax', 'train', '--help', cwd=tmp_path)
  assert 'quickstart' in text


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
