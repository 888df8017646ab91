"""A trivial model on the real text pipeline that records what it is trained on.

Each row of four bytes spells its own number. Two tensors count the rows, and
the merge rule adds their updates up, so the final model says how often each row
was merged into them.
"""

import collections

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diloco_jax.config.builtin import tiny
from diloco_jax.tasks.language_model import LanguageModelTask

SETS, ROWS_MAX = 4, 1024
UNIT = 2.0**-30  # The counters must not contribute to the norms.
TRAINED = collections.Counter()
ORDER = []
WEIGHTS = []


def write(folder, number, rows, name=''):
  """Writes data set `number`, and returns its path."""
  text = ''.join(
    f'{number}{chr(48 + k // 32)}{chr(48 + k % 32)}.' for k in range(rows)
  )
  path = folder / (name or f'set{number}.txt')
  path.write_text(f'{text}..')
  return str(path)


def _note(ids):
  TRAINED.update(ids.tolist())
  ORDER.append(ids.tolist())


class Counting(LanguageModelTask):
  """Each data set pulls its own parameters towards its difficulty."""

  def __init__(self, config):
    super().__init__(config.model, config.data, config.seed)
    self._args = config.task_args

  def init(self, key):
    counts = {f'count_{k}': jnp.zeros(SETS * ROWS_MAX) for k in 'ab'}
    return counts | {k: jnp.zeros((SETS, 16)) for k in 'uv'}, {}

  def sharding_rules(self):
    return {}

  def sample(self, params, count, key):
    return ''

  def inner_optimizer(self, options):
    cycle = optax.cosine_decay_schedule(0.05, self._args['cycle'], 1e-3)

    def rate(step):
      return cycle(step % self._args['cycle'])

    return optax.multi_transform(
      {
        'c': optax.sgd(1.0),
        **dict.fromkeys('uv', getattr(optax, self._args['optimizer'])(rate)),
      },
      lambda params: {k: k[0] for k in params},
    )

  def loss(self, params, state, batch, key, train):
    sets, high, low = (batch['tokens'][:, k] - 48 for k in range(3))
    ids = sets * ROWS_MAX + high * 32 + low
    if train:
      jax.debug.callback(_note, ids)
    noise = 0.05 * jnp.sin(ids[:, None] * jnp.arange(1, 17)[None])
    target = jnp.asarray(self._args['difficulty'])[sets, None] + noise
    error = sum(jnp.mean((params[k][sets] - target) ** 2) for k in 'uv')
    counted = sum(params[f'count_{k}'][ids].sum() for k in 'ab')
    return 8 * error - UNIT * counted, (state, {})


def make(config):
  return Counting(config)


def merge(deltas, weights):
  jax.debug.callback(lambda x: WEIGHTS.append(np.array(x)), weights)
  shares = weights / weights.sum()
  return {
    name: sum(
      x[name] * (1 if 'count' in name else shares[k])
      for k, x in enumerate(deltas)
    )
    for name in deltas[0]
  }


def config(folder, difficulty=(1.0,) * SETS, optimizer='adam', cycle=1000):
  """Returns a configuration without training data, and forgets earlier runs."""
  for record in TRAINED, ORDER, WEIGHTS:
    record.clear()
  made = tiny.get_config()
  made.task_args = {
    'difficulty': list(difficulty),
    'optimizer': optimizer,
    'cycle': cycle,
  }
  made.update_from_flattened_dict(
    {
      'steps': 600,
      'data.sequence': 4,
      'data.eval_path': write(folder, 0, 8, 'held_out.txt'),
      'inner.rewarm': 0,
      'sync.merge': f'{__name__}:merge',
      'sync.period': 4,
      'sync.overlap': None,
      'metrics.status_port': -1,
      'metrics.eval_every_s': 0.0,
    }
  )
  return made


def trained(number, rows):
  return np.array([TRAINED[number * ROWS_MAX + k] for k in range(rows)])


def merged(result, number, rows):
  """Returns how often each row is in each of the two counters."""
  counts = np.stack([result.params[f'count_{k}'] for k in 'ab']) / UNIT
  return counts[:, number * ROWS_MAX :][:, :rows].round().astype(int)
