# %% 2
import flax.linen as nn
import jax
import numpy as np
import optax
from sklearn import datasets


class Network(nn.Module):
  @nn.compact
  def __call__(self, x):
    x = nn.relu(nn.Conv(16, (3, 3), strides=2)(x[..., None]))
    x = nn.relu(nn.Dense(64)(x.reshape(x.shape[0], -1)))
    return nn.Dense(10)(x)


images, labels = datasets.load_digits(return_X_y=True)
images = (images / 16).reshape(-1, 8, 8).astype(np.float32)
labels = labels.astype(np.int32)
train, test = slice(0, 1400), slice(1400, None)
# %% 3
DIGITS = [(0, 1, 2, 3, 4), (2, 3, 4, 5, 6), (5, 6, 7, 8, 9), (7, 8, 9, 0, 1)]


class DigitsTask:
  def init(self, key):
    return Network().init(key, images[:1]), {}  # no model state

  def loss(self, params, state, batch, key, train):
    logits = Network().apply(params, batch['image'])
    losses = optax.softmax_cross_entropy_with_integer_labels(
      logits, batch['label']
    )
    return losses.mean(), (state, {})

  def batches(self, split, lease):
    if split == 'test':
      yield {'image': images[test], 'label': labels[test]}
      return
    own = np.flatnonzero(np.isin(labels[train], DIGITS[lease.lane]))
    rng = np.random.default_rng([lease.lane, lease.begin])
    while True:
      rows = rng.choice(own, 32)
      yield {'image': images[rows], 'label': labels[rows]}

  def inner_optimizer(self, options):
    return optax.adam(2e-3)
# %% 4
import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.data import samples

config = config_lib.default_config()
config.islands, config.steps = 4, 300
config.data.batch = 32
config.outer.momentum = 0.0
config.sync.period, config.sync.fragments = 4, 2
result = diloco_jax.run(DigitsTask(), config, runtime='virtual')
for key in ('merges', 'eval_loss', 'tokens_trained', 'tokens_lost'):
  print(f'{key:16} {result.summary[key]}')
# %% 5
task = DigitsTask()
tx = task.inner_optimizer(None)


@jax.jit
def step(params, opt_state, batch):
  grads = jax.grad(lambda p: task.loss(p, {}, batch, None, True)[0])(params)
  updates, opt_state = tx.update(grads, opt_state)
  return optax.apply_updates(params, updates), opt_state


def alone(lane):
  params, _ = task.init(jax.random.key(0))
  opt_state = tx.init(params)
  lease = samples.Lease(lane, config.islands, 0, -1)
  for _, batch in zip(range(config.steps), task.batches('train', lease)):
    params, opt_state = step(params, opt_state, batch)
  return params


models = {f'island {k} alone': alone(k) for k in range(4)}
models['merged'] = result.params
# %% 6
import matplotlib.pyplot as plt

figure, ax = plt.subplots(figsize=(8, 3.2), layout='constrained')
rows = []
for params in models.values():
  right = Network().apply(params, images[test]).argmax(-1) == labels[test]
  rows.append([right[labels[test] == digit].mean() for digit in range(10)])
ax.imshow(rows, cmap='Greens', vmin=0, vmax=1.8, aspect='auto')
for i, j in np.ndindex(5, 10):
  ax.text(j, i, f'{rows[i][j]:.0%}', ha='center', va='center')
ax.set(title='Held-out accuracy by digit', xlabel='digit', xticks=range(10),
       yticks=range(5), yticklabels=models)
ax.axhline(3.5, color='white', linewidth=4)
plt.show()
# %% 7
odds = jax.nn.softmax(Network().apply(result.params, images[test]))
guess, sure = odds.argmax(-1), odds.max(-1)
wrong = np.flatnonzero(guess != labels[test])
worst = wrong[np.argsort(-sure[wrong])][:10]
figure, axes = plt.subplots(1, 10, figsize=(8, 1.3), layout='constrained')
for ax in axes:
  ax.axis('off')
for ax, k in zip(axes, worst):
  ax.imshow(images[test][k], cmap='Greys')
  ax.set_title(f'{labels[test][k]}, not {guess[k]}', fontsize=8)
plt.show()
# %% 8
def median(deltas, weights):
  return jax.tree.map(
    lambda *d: jax.numpy.median(jax.numpy.stack(d), axis=0), *deltas
  )


config.outer.momentum = None  # Unset, because the optimizer below has its own.
other = diloco_jax.run(
  DigitsTask(),
  config,
  runtime='virtual',
  outer_optimizer=optax.sgd(0.7, momentum=0.5, nesterov=True),
  merge=median,
)
print(f'held-out loss: {other.summary["eval_loss"]:.3f}')
# %% 9
from diloco_jax.errors import UserError


class Forgetful(DigitsTask):
  def loss(self, params, state, batch, key, train):
    logits = Network().apply(params, batch['image'])
    return optax.softmax_cross_entropy_with_integer_labels(
      logits, batch['label']
    ), (state, {})


try:
  diloco_jax.run(Forgetful(), config, runtime='virtual')
except UserError as error:
  print(error)
