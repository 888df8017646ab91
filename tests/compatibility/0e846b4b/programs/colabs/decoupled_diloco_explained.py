# %% 2
import itertools

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import diloco_jax
from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax.data.samples import Lease

ISLANDS, PERIOD, ROUNDS = 4, 24, 8

config = config_lib.default_config()
config.data.sequence, config.data.batch = 32, 4
task = diloco_jax.make_task(config_lib.resolve(config))
key = jax.random.key(0)
initial, model_state = task.init(key)


def loss(params, batch):
  return task.loss(params, model_state, batch, key, False)[0]


gradients = jax.jit(jax.vmap(jax.grad(loss)))


def train(tx, masks=lambda step: {}):
  """Yields the step, the islands' parameters and Θ after each step."""
  @jax.jit
  def update(grads, state, params, **masks):
    updates, state = tx.update(grads, state, params, **masks)
    return optax.apply_updates(params, updates), state

  params = jax.tree.map(lambda x: jnp.stack([x] * ISLANDS), initial)
  state = tx.init(params)
  text = [task.batches('train', Lease(k, ISLANDS, 0, -1)) for k in range(ISLANDS)]
  for step in range(1, PERIOD * ROUNDS + 1):
    batches = jax.tree.map(lambda *x: np.stack(x), *map(next, text))
    params, state = update(gradients(params, batches), state, params, **masks(step))
    yield step, params, state.global_params


inner, outer = optax.adamw(optax.linear_schedule(0, 5e-3, 20)), optax.sgd(1.0)
rounds = []
for step, params, global_params in train(A.diloco(inner, outer, PERIOD)):
  if (step + 1) % PERIOD == 0:  # The next step merges.
    rounds.append([jax.tree.map(lambda x, y: x - y[k], global_params, params)
                   for k in range(ISLANDS)])
# %% 3
names = A.leaf_names(initial)
groups = {
  'layer matrices': [n for n in names if '/' in n and 'scale' not in n],
  'output matrix': ['lm_head'],
}


def tensors(tree, group):
  named = dict(zip(names, jax.tree.leaves(tree)))
  return {name: named[name] for name in group}


def cosines(deltas, group):
  """Returns the [M, M] cosine similarities of the concatenated tensors."""
  long = [np.concatenate([x.ravel() for x in tensors(d, group).values()])
          for d in deltas]
  unit = np.stack([x / np.linalg.norm(x) for x in long])
  return unit @ unit.T


others = ~np.eye(ISLANDS, dtype=bool)
figure, axes = plt.subplots(1, 3, figsize=(10, 3), layout='constrained')
for ax, at in zip(axes, (0, ROUNDS - 1)):
  found = cosines(rounds[at], groups['layer matrices'])
  image = ax.imshow(found, vmin=0, vmax=1, cmap='magma')
  for i, j in np.ndindex(found.shape):
    ax.text(j, i, f'{found[i, j]:.1f}', ha='center', va='center', fontsize=8,
            color='black' if found[i, j] > 0.6 else 'white')
  ax.set(title=f'layers, round {at + 1}', xlabel='island', ylabel='island',
         xticks=range(ISLANDS), yticks=range(ISLANDS))
figure.colorbar(image, shrink=0.8)
for name, group in groups.items():
  means = [cosines(x, group)[others].mean() for x in rounds]
  axes[2].plot(range(1, ROUNDS + 1), means, 'o-', label=name)
axes[2].set(title='mean over all pairs', xlabel='round', ylabel='cosine similarity',
            ylim=(0, 1))
axes[2].legend(fontsize=8)
plt.show()
# %% 4
parts = [tensors(x, groups['layer matrices']) for x in rounds[-1]]


def length(tree):
  return float(np.sqrt(sum(np.sum(np.square(x)) for x in tree.values())))


counts = range(1, ISLANDS + 1)
one = np.mean([length(x) for x in parts])
rules = {'mean': A.weighted_mean, 'RDA': A.radial_directional_mean}
lengths = {
  name: [length(rule(parts[:m], [1.0] * m)) / one for m in counts]
  for name, rule in rules.items()
}

figure, axes = plt.subplots(1, 2, figsize=(8, 3.4), layout='constrained')
a, b = {'v': np.array([1.0, 0.15])}, {'v': np.array([0.15, 1.0])}
arrows = {'island 0': a, 'island 1': b}
arrows |= {name: rule([a, b], [1.0, 1.0]) for name, rule in rules.items()}
for k, (name, arrow) in enumerate(reversed(arrows.items())):
  x, y = map(float, arrow['v'])
  axes[0].annotate('', (x, y), (0, 0),
                   arrowprops={'color': f'C{3 - k}', 'width': 2 + 3 * (k == 1)})
  axes[0].text(x + 0.04, y - 0.06 * (k == 1), name, color=f'C{3 - k}')
axes[0].set(xlim=(-0.05, 1.3), ylim=(-0.05, 1.15), title='two example updates')
for k, (name, ys) in enumerate(lengths.items()):
  axes[1].plot(counts, ys, 'o-', color=f'C{k + 2}', label=name)
axes[1].plot(counts, [m**-0.5 for m in counts], 'k:', label='1/√M')
axes[1].set(title='measured pseudo-gradients', xlabel='islands merged, M',
            ylabel='norm relative to one island', ylim=(0, None), xticks=counts)
axes[1].legend()
plt.show()
# %% 5
MINIMUM, CAPTURE, ARRIVAL = np.array([3.0, 1.0], np.float32), 5, 9
slope = np.array([0.12, 0.25], np.float32)
anchor = np.array([-2.0, -1.0], np.float32)
path = [anchor]
for _ in range(ARRIVAL):
  path.append(path[-1] - slope * (path[-1] - MINIMUM))
local, captured = path[-1], path[CAPTURE]
sent = anchor - captured  # this island's pseudo-gradient
others = np.array([-1.2, -2.2], np.float32)  # another island's
theta = anchor - np.asarray(A.radial_directional_mean([sent, others], [1, 1]))
ends = {
  'overwrite': A.adopt_overwrite(local, theta),
  'rebase': A.adopt_rebase(local, theta, anchor, sent),
}

figure, ax = plt.subplots(figsize=(8, 4), layout='constrained')
x, y = np.meshgrid(np.linspace(-2.6, 3.6, 99), np.linspace(-1.5, 2.2, 99))
height = slope[0] * (x - MINIMUM[0]) ** 2 + slope[1] * (y - MINIMUM[1]) ** 2
ax.contourf(x, y, height, 24, cmap='Greys', alpha=0.5)
ax.plot(*MINIMUM, 'k*', markersize=14, label='minimum')
ax.plot(*np.stack(path[: CAPTURE + 1]).T, 'o-', color='C0', label='captured')
ax.plot(*np.stack(path[CAPTURE:]).T, 'o--', color='C1',
        label='trained during the merge')
ax.plot(*anchor, 's', color='C0', markersize=10)
ax.annotate('anchor', anchor, (6, -14), textcoords='offset points')
ax.plot(*theta, 'D', color='C3', markersize=10, label='overwrite (the merged Θ)')
moved = np.asarray(ends['rebase'])
ax.plot(*np.stack([theta, moved]).T, '--', color='C1')
ax.plot(*moved, 'P', color='C2', markersize=12, label='rebase')
ax.set(xlabel='first parameter', ylabel='second parameter')
ax.legend(loc='lower right')
plt.show()
for name, end in ends.items():
  left = float(np.linalg.norm(np.asarray(end) - MINIMUM))
  print(f'{name:10} distance to the minimum: {left:.2f}')
# %% 6
held_out = task.batches('test', None)
held_out = jax.tree.map(lambda *x: np.concatenate(x), *itertools.islice(held_out, 16))
held_out_loss = jax.jit(lambda params: loss(params, held_out))


def outage(step):
  is_up = (np.arange(ISLANDS) < 2) | (step not in range(48, 120))
  return {'active': is_up, 'present': is_up}


merge = A.radial_directional_mean  # Any function of (deltas, weights) works.
tx = A.diloco(inner, outer, PERIOD, fragments=4, overlap=2, merge=merge, adopt='rebase')
figure, ax = plt.subplots(figsize=(7, 3.2), layout='constrained')
for name, steps in (('all islands', train(tx)), ('with an outage', train(tx, outage))):
  curve = {step: held_out_loss(x) for step, _, x in steps if step % PERIOD == 0}
  ax.plot(curve.keys(), curve.values(), 'o-', label=name)
  print(f'{name}: held-out loss {curve[PERIOD * ROUNDS]:.2f}')
ax.axvspan(48, 120, color='0.9', label='two islands are away')
ax.set(xlabel='step', ylabel='held-out loss', xlim=(40, None), ylim=(2.3, 3.2))
ax.legend()
plt.show()
# %% 7
config.islands, config.steps = ISLANDS, PERIOD * ROUNDS
config.sync.period, config.sync.fragments = PERIOD, 4
config.metrics.final_eval_tokens = 2048
result = diloco_jax.run(
  task, config, inner_optimizer=inner, outer_optimizer=outer, merge=merge
)
print(f'real islands: held-out loss {held_out_loss(result.params):.2f}')
