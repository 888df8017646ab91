"""Uses the package as its manual does, and raises an error if anything fails."""

import json
import math
import os
import pathlib
import re
import subprocess
import sys

import jax
import jax.numpy as jnp

import diloco_jax
from diloco_jax.config.builtin import pretrain_tiny
from experiments import check_quickstart
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import launcher
from experiments.benchmarks.gpu import models

Figures = dict[str, object]
# The config, the runtime and further settings of each short run.
RUNS: dict[str, tuple[str, str, str]] = {
  'threads': ('muon_int4', 'threads', 'inner.bf16=True'),
  'virtual': ('quickstart', 'virtual', 'method=demo'),
  'one_program': (
    'quickstart',
    'one_program',
    'inner.bf16=True data.mask_documents=True data.end_token=10',
  ),
  'experts': ('moe_tiny', 'virtual', 'inner.bf16=True'),
  'masked_language_model': ('bert_tiny', 'virtual', 'inner.bf16=True'),
  'image_classification': ('resnet18_digits', 'threads', 'model.depth=10'),
}
_TOY_SETTINGS = 'islands=2 metrics.final_eval_tokens=64 data.batch=2'


def _trained(config: str, settings: str) -> tuple[pathlib.Path, float]:
  """Returns the directory of a complete run, and its held-out loss."""
  workdir = job.folder() / 'run'
  flags = [f'--config.{x}' for x in settings.split()]
  launcher.command(
    'train', f'--config={config}', f'--workdir={workdir}', *flags
  )
  summary = json.loads((workdir / 'summary.json').read_text())
  assert summary['status'] == 'ok' and summary['merges'], summary['status']
  assert math.isfinite(summary['eval_loss'])
  return workdir, summary['eval_loss']


def quickstart(is_toy: bool) -> Figures:
  """The README's first command, after its installation."""
  readme = pathlib.Path('README.md').read_text('utf-8')
  (config,) = re.findall(r'-m diloco_jax train --config=(\S+)', readme)
  workdir, loss = _trained(config, f'steps=24 {_TOY_SETTINGS}' * is_toy)
  summary = json.loads((workdir / 'summary.json').read_text())
  shown = 'effective_h', 'merges', 'islands_committed', 'train_s', 'wall_s'
  figures = {'eval_loss': loss} | {x: summary[x] for x in shown}
  missed = [] if is_toy else check_quickstart.check(workdir)
  assert not missed, (missed, figures)
  return figures


def accelerator_tests(is_toy: bool) -> Figures:
  files = sorted(
    str(x)
    for x in pathlib.Path('tests').rglob('*_test.py')
    if 'mark.accelerator' in x.read_text('utf-8')
  )
  subprocess.run(
    [sys.executable, '-m', 'pytest', '-m', 'accelerator', '-n', '0', *files],
    env=os.environ | {'TEST_PLATFORMS': 'cpu' if is_toy else 'cuda'},
    check=True,
  )
  return {}


def short_run(name: str, is_toy: bool) -> Figures:
  config, runtime, settings = RUNS[name]
  size = f'steps=4 {_TOY_SETTINGS}' if is_toy else 'steps=96'
  warmup = '' if 'method=' in settings else 'inner.warmup_steps=2'
  _, loss = _trained(
    config, f'launch.runtime={runtime} {warmup} {settings} {size}'
  )
  uniform = math.log(10 if name == 'image_classification' else 256)
  assert is_toy or loss < 0.8 * uniform, loss
  return {'eval_loss': loss}


def model_commands(is_toy: bool) -> Figures:
  """Trains in processes, and then evaluates, samples and exports the model."""
  model = models.MODELS[models.TOY if is_toy else '17m']
  tokens = 16 * model.rows * model.length
  settings = ' '.join(f'{k}={x}' for k, x in model.settings.items())
  workdir, loss = _trained(
    'quickstart',
    f'{settings} islands=2 steps={24 if is_toy else 480} inner.lr=1e-3'
    ' sync.upload=int4 sync.download=int4 metrics.eval_every_steps=192'
    f' metrics.final_eval_tokens={tokens}',
  )
  where = f'--workdir={workdir}'
  printed = launcher.command('evaluate', where, f'--tokens={tokens}').split()
  evaluated = float(printed[printed.index('loss:') + 1])
  assert math.isclose(evaluated, loss, abs_tol=3e-4), (evaluated, loss)
  assert launcher.command('sample', where, '--prompt=def ').startswith('def ')
  launcher.command('export', where, f'--out={job.folder() / "exported"}')
  assert any((job.folder() / 'exported').glob('*.safetensors'))
  return {'eval_loss': loss}


def notebook(is_toy: bool) -> Figures:
  """A sweep with two jobs, from a process in which JAX already holds the GPU."""
  jnp.zeros(1).block_until_ready()
  config = pretrain_tiny.get_config()
  config.steps = 4 if is_toy else 48
  arms = {x: {'method': x} for x in ('fedbuff', 'decoupled_muloco')}
  rows = diloco_jax.sweep(
    config, job.folder() / 'sweep', arms=arms, baseline=False, jobs=2
  )
  assert [x['status'] for x in rows] == ['ok', 'ok'], rows
  stats = jax.devices()[0].memory_stats() or {}
  return {
    'eval_loss': [x['eval_loss'] for x in rows],
    'notebook_gib': stats.get('pool_bytes', 0) / 2**30,
  }


def main(size: str, name: str) -> None:
  is_toy = size == models.TOY
  if name in RUNS:
    job.finish(**short_run(name, is_toy))
  checks = quickstart, accelerator_tests, model_commands, notebook
  job.finish(**{x.__name__: x for x in checks}[name](is_toy))


if __name__ == '__main__':
  main(*sys.argv[1:])
