"""Small tasks, as users write them, that record the rows that they train on."""

import itertools
import json
import pathlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tokenizers

from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.tasks.language_model import LanguageModelTask

LOG = pathlib.Path(
  'rows.jsonl'
)  # A file also collects those of other processes.
BATCH = 4
SOURCE = 10_000  # Row k of source n has the number n * SOURCE + k.
TRUTH = np.float32([1, -2, 3, 0.5])


def _append(rows, value):
  with LOG.open('a') as file:
    file.write(json.dumps([np.asarray(rows).tolist(), float(value)]) + '\n')


@jax.custom_vjp
def recorded(loss, rows, value):
  """Returns the loss. Its gradient, and so only training, records the rest."""
  return loss


def _backward(saved, cotangent):
  jax.debug.callback(_append, *saved)
  return cotangent, None, None


recorded.defvjp(lambda loss, *saved: (loss, saved), _backward)


def examples(rows):
  rows = np.asarray(rows, np.int32)
  x = np.float32(np.sin(np.outer(rows, [1.0, 2.3, 3.7, 5.9])))
  return {'row': rows, 'x': x, 'y': x @ TRUTH}


class Line:
  """A linear regression on `samples.Batches`, without a declaration."""

  def __init__(self, rows=range(4096), batch=BATCH):
    self.source = sources.Arrays(**examples(rows))
    self.batch = batch

  def init(self, key):
    return {'w': jnp.zeros(4)}, {}

  def loss(self, params, state, batch, key, train):
    error = jnp.mean((batch['x'] @ params['w'] - batch['y']) ** 2)
    return recorded(error, batch['row'], 0.0), (state, {})

  def batches(self, split, lease):
    return self.training(lease) if split == 'train' else self.held_out()

  def training(self, lease):
    return samples.Batches(self.source, self.batch, lease, 0)

  def held_out(self):
    yield examples(range(-64, 0))


class Declared(Line):
  def describe_data(self):
    return samples.describe(self.source)


class Generator(Line):
  """It cannot seek. Shard 1 may have corrupt batches, and all shards may end."""

  corrupt = ()
  steps = None

  def training(self, lease):
    for begin in itertools.count(lease.begin, BATCH):
      if begin // BATCH == self.steps:
        raise OSError('the next training file cannot be read')
      batch = examples(lease.lane * SOURCE + np.arange(begin, begin + BATCH))
      if lease.lane == 1 and begin // BATCH in self.corrupt:
        batch['x'] *= np.nan
      yield batch


class Spiking(Generator):
  """The targets of steps 69 to 76 are wrong."""

  def training(self, lease):
    for k, batch in enumerate(super().training(lease), lease.begin // BATCH):
      yield batch | {'y': batch['y'] + 10 * (68 <= k < 76)}


class Bursts(Generator):
  """A step adds 1 to the weights during a burst, and 0.01 otherwise.

  All shards begin with a burst of 8 steps, and only shard 1 has a second one.
  """

  def inner_optimizer(self, options):
    return optax.sgd(1.0)

  def loss(self, params, state, batch, key, train):
    shard, sample = jnp.divmod(batch['row'][0], SOURCE)
    block = sample // (8 * BATCH)
    is_burst = (block == 0) | ((shard == 1) & (block == 8))
    loss = -jnp.where(is_burst, 1.0, 0.01) * params['w'].sum()
    constant = 1 + loss - jax.lax.stop_gradient(loss)
    return recorded(constant, batch['row'], 0.0), (state, {})


class Noisy:
  """A regression whose loss cannot fall below 1. Some steps may be corrupt."""

  BATCH = 64

  def __init__(self, corrupt=()):
    self.corrupt = corrupt

  def init(self, key):
    return {'w': jnp.zeros(4)}, {}

  def loss(self, params, state, batch, key, train):
    return jnp.mean((batch['x'] @ params['w'] - batch['y']) ** 2), (state, {})

  def held_out_loss(self, params):
    return float(
      self.loss(params, {}, self._batch(-1, 0, 4096), None, False)[0]
    )

  def _batch(self, step, lane, rows):
    rng = np.random.default_rng([step + 1, lane])
    x = np.float32(rng.normal(size=(rows, 4)))
    sign = -3 if step in self.corrupt else 1
    return {'x': x, 'y': np.float32(sign * x @ TRUTH + rng.normal(size=rows))}

  def batches(self, split, lease):
    if split != 'train':
      return iter([self._batch(-1, 0, self.BATCH)])
    steps = itertools.count(lease.begin // self.BATCH)
    return (self._batch(k, lease.lane, self.BATCH) for k in steps)


class UnreadableHeldOut(Line):
  def held_out(self):
    yield from super().held_out()
    if LOG.exists() and LOG.stat().st_size:  # Training has begun.
      raise OSError('the second held-out file cannot be read')


class CountedBatches(samples.Batches):
  def __init__(self, source, lease):
    super().__init__(source, BATCH, lease, 0)
    self.rows = len(source)


class OwnBatches(Line):
  def training(self, lease):
    return CountedBatches(self.source, lease)


class Augmented:
  """Adds a field that is flipped at random, and that the loss does not use."""

  def __init__(self, source):
    self._source = source
    self._rng = np.random.default_rng()

  def __len__(self):
    return len(self._source)

  def __getitem__(self, index):
    row = self._source[index]
    return row | {'image': row['x'][:: self._rng.choice([1, -1])]}


class Learned(Generator):
  """Learns a bias as model state, in more steps than an evaluation takes."""

  def init(self, key):
    return {'w': jnp.zeros(4), 'unused': jnp.zeros(2048)}, {
      'bias': jnp.zeros(())
    }

  def loss(self, params, state, batch, key, train):
    error = jnp.mean((batch['x'] @ params['w'] - batch['y']) ** 2)
    error += (state['bias'] - 1) ** 2
    bias = jnp.minimum(state['bias'] + 0.01, 1.0)
    return recorded(error, batch['row'], state['bias']), ({'bias': bias}, {})


class FrozenFeatures(Line):
  def init(self, key):
    features = jnp.eye(4) + 0.2 * jax.random.normal(key, (4, 4))
    return {'w': jnp.zeros(4), 'features': features}, {}

  def is_frozen(self, path):
    return path == 'features'

  def loss(self, params, state, batch, key, train):
    weights = params['features'] @ params['w']
    return super().loss({'w': weights}, state, batch, key, train)


class Anchored(Line):
  """Its optimizer pulls towards the initial weights, so it ends at TRUTH / 2."""

  def loss(self, params, state, batch, key, train):
    error = jnp.sum((params['w'] - TRUTH) ** 2) / 2
    return recorded(error, batch['row'], 0.0), (state, {})

  def inner_optimizer(self, options):
    def update(grads, initial, params):
      return {'w': -0.2 * (grads['w'] + params['w'] - initial['w'])}, initial

    return optax.GradientTransformation(lambda params: params, update)


class RareBranch(Generator):
  """Its optimizer has a `lax.cond` in every tenth step, whose runs are counted."""

  corrupt = (3,)

  def __init__(self):
    super().__init__()
    self.runs = []

  def inner_optimizer(self, options):
    def renewed(count):
      jax.debug.callback(lambda x: self.runs.append(int(x)), count)
      return 0.1 / (1 + count / 100)

    def update(grads, state, params):
      count, rate = state
      rate = jax.lax.cond(count % 10 == 0, renewed, lambda _: rate, count)
      return {'w': -rate * grads['w']}, (count + 1, rate)

    return optax.GradientTransformation(
      lambda _: (jnp.int32(0), jnp.float32(0)), update
    )


class Text(LanguageModelTask):
  """The built-in text pipeline with a unigram model."""

  def init(self, key):
    return {'logits': jnp.zeros(256)}, {}

  def sharding_rules(self):
    return {}

  def sample(self, params, count, key):
    return ''

  def row_numbers(self, tokens):
    source, high, low = (tokens[:, k] - ord('0') for k in range(3))
    return source * SOURCE + high * 64 + low

  def loss(self, params, state, batch, key, train):
    tokens = batch['tokens']
    likelihoods = jax.nn.log_softmax(params['logits'])[tokens[:, 1:]]
    loss = -jnp.mean(likelihoods, where=batch.get('mask'))
    return recorded(loss, self.row_numbers(tokens), 0.0), (state, {})


class Chat(Text):
  def row_numbers(self, tokens):
    return tokens.max(1) - 100


class OwnText(Text):
  """A subclass with its own data, which needs no `data.path`."""

  source = sources.Arrays(
    tokens=np.int32([[0, k // 64, k % 64, 0, 0] for k in range(96)]) + ord('0')
  )

  def describe_data(self):
    return samples.describe(self.source)

  def batches(self, split, lease):
    if split == 'train':
      return samples.Batches(self.source, self.data.batch, lease, 0)
    return iter([samples.stacked([self.source[k] for k in range(8)])])


def text(config):
  return Text(config.model, config.data, config.seed)


def transformer(config):
  return LanguageModelTask(config.model, config.data, config.seed)


def chat(config):
  return Chat(config.model, config.data, config.seed)


def own_text(config):
  return OwnText(config.model, config.data, config.seed)


def learned(config):
  return Learned()


def spiking(config):
  return Spiking()


def bursts(config):
  return Bursts()


def generator(config):
  return Generator()


def schedule_free(options):
  return optax.contrib.schedule_free_adamw(options.lr)


def rows_of(source, count):
  return list(range(source * SOURCE, source * SOURCE + count))


def write_texts(*sizes):
  """Writes 0.txt, 1.txt and so on, whose rows of four bytes spell their numbers."""
  for name, count in (*enumerate(sizes), (9, 8)):
    rows = (
      f'{name}{chr(48 + k // 64)}{chr(48 + k % 64)}.' for k in range(count)
    )
    pathlib.Path(f'{name}.txt').write_text(''.join(rows) + '..')
  return {'data.sequence': 4, 'data.eval_path': '9.txt'}


def write_chats(count):
  """Writes conversations that fill a row each. Number k has the token 100 + k."""
  words = ['?', 'user', 'assistant', 'end', *map(str, range(4, 256))]
  model = tokenizers.models.WordLevel({x: k for k, x in enumerate(words)}, '?')
  tokenizer = tokenizers.Tokenizer(model)
  tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
  tokenizer.save('tokenizer.json')
  for name, numbers in (
    ('chat', range(100, 100 + count)),
    ('test', range(4, 12)),
  ):
    turns = (
      [
        {'role': 'user', 'content': str(k)},
        {'role': 'assistant', 'content': '7'},
      ]
      for k in numbers
    )
    lines = (json.dumps({'messages': x}) + '\n' for x in turns)
    pathlib.Path(f'{name}.jsonl').write_text(''.join(lines))
  return {
    'data.path': 'chat.jsonl',
    'data.eval_path': 'test.jsonl',
    'data.sequence': 8,
    'data.tokenizer': 'tokenizer.json',
    'data.chat_template': (
      '{% for m in messages %}{{ m.role }} {{ m.content }} end {% endfor %}'
      '{% if add_generation_prompt %}assistant {% endif %}'
    ),
  }
