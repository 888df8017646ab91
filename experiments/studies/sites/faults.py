"""Breaks one of two or three sites, and records what the guards do.

  python -m experiments.studies.sites.faults --workdir=runs/sites

It writes faults.jsonl.
"""

import argparse
import itertools
import json
import pathlib

import jax
import jax.numpy as jnp
import optax

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.language_model import LanguageModelTask
from diloco_jax.training import inner_optimizer
from experiments.studies.sites import texts


class Broken(LanguageModelTask):
  """From a given step on, its updates are too long, or noise of the same norm."""

  def __init__(self, config: config_lib.RunConfig):
    super().__init__(config.model, config.data, config.seed)
    self._fault, self._since = (config.task_args[x] for x in ('fault', 'since'))

  def inner_optimizer(
    self, options: inner_optimizer.InnerOptions
  ) -> optax.GradientTransformation:
    rates = jnp.array(
      [*map(inner_optimizer.schedule(options), range(options.total_steps))]
    )

    def update(
      updates: PyTree, step: jax.Array, params: PyTree = None
    ) -> tuple[PyTree, jax.Array]:
      def one(x: jax.Array) -> jax.Array:
        if self._fault == 'noise':
          factor = jax.random.rademacher(jax.random.key(step), x.shape)
        else:
          factor = float(self._fault)
        return x * rates[step] * jnp.where(step < self._since, 1, factor)

      return jax.tree.map(one, updates), step + 1

    faulty = optax.GradientTransformation(lambda _: jnp.int32(0), update)
    return optax.chain(inner_optimizer.inner_optimizer(options), faulty)


def make_task(config: config_lib.RunConfig) -> LanguageModelTask:
  is_broken = config.data.path.endswith('fonts.jsonl')
  return Broken(config) if is_broken else texts.make_task(config)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--workdir', type=pathlib.Path, required=True)
  folder = parser.parse_args().workdir.absolute()
  texts.prepare(folder)
  faults = [('1', 0), *itertools.product(('10', '100', 'noise'), (0, 48))]
  settings = {
    'data.epochs': 0.0,
    'steps': 120,
    'sync.period': 8,
    'sync.fragments': 2,
  }
  with (
    pathlib.Path(__file__).with_suffix('.jsonl').open('w', buffering=1) as out
  ):
    for (fault, since), sites in itertools.product(faults, (2, 3)):
      config = texts.configured(
        config_lib.default_config(), folder, settings | {'islands': sites}
      )
      config.task_args = {'fault': fault, 'since': since}
      result = diloco_jax.run(make_task, config, 'virtual')
      row = {
        'sites': sites,
        **config.task_args,
        'healthy_loss': round(result.summary['sites'][0]['eval_loss'], 3),
        'weight_share': round(
          result.summary['contributions'][1]['weight_share'], 3
        ),
        'rejected': result.summary['refusals'].get('outlier', 0),
        'warnings': [
          (x['island'], x['cause'])
          for x in result.tape
          if x['kind'] == 'island_warning'
        ],
        'worse': [
          x['islands'][0]
          for x in result.summary['sites']
          if x['eval_loss'] > x['first_eval_loss']
        ],
      }
      out.write(json.dumps(row) + '\n')


if __name__ == '__main__':
  main()
