# %% 3
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import diloco_jax
from diloco_jax import algorithm, methods

places = SOURCE, '..', pathlib.Path(diloco_jax.__file__).parents[1]
folders = [pathlib.Path(x).expanduser().resolve() for x in places]
clones = [x for x in folders if (x / 'experiments/methods').is_dir()]
if not clones:
  raise RuntimeError('Set SOURCE to the folder of a clone, which has experiments/.')
sys.path.append(str(clones[0]))

from experiments.methods import training
from experiments.studies.methods import report
# %% 4
class Signs:
  def encode(self, x):
    return jnp.packbits(x.ravel() > 0), jnp.abs(x).mean()

  def decode(self, arrays, shape):
    bits, size = arrays
    is_positive = jnp.unpackbits(bits, count=np.prod(shape, dtype=int))
    return jnp.where(is_positive, size, -size).reshape(shape)
# %% 5
def send(delta, lost):
  return optax.tree.add(delta, lost)


def receive(local, merge, lost):
  return merge.new, optax.tree.sub(send(merge.delta, lost), merge.sent)


def one_bit_muloco(setup):
  return methods.GALLERY['muloco'](setup)._replace(
    upload=algorithm.custom_codec('signs', Signs()),
    island_rule=algorithm.IslandRule(optax.tree.zeros_like, send, receive),
  )
# %% 6
PARTS = 'embed', 'attention', 'mlp', 'head'


class Agreement:
  def on_merge(self, merge):
    first, second = merge.deltas[:2]
    same = {k: np.mean(first[k] * second[k] > 0) for k in first if first[k].ndim == 2}
    return {part: np.mean([x for k, x in same.items() if part in k]) for part in PARTS}


short = methods.Setup(islands=2, steps=STEPS // 2)
config = training.make_config(short, seed=0)
result = diloco_jax.run(diloco_jax.make_task, config, 'virtual', callback=Agreement(), method=one_bit_muloco)

rows = [x for x in result.history['syncer'] if 'merge_head' in x]
figure, axes = plt.subplots(figsize=(8, 3.4), layout='constrained')
for part in PARTS:
  axes.plot([x['global_step'] for x in rows], [x[f'merge_{part}'] for x in rows], label=part)
axes.axhline(0.5, color='black', linestyle=':', label='chance')
axes.set(xlabel='global step', ylabel='share of equal signs')
axes.legend()
plt.show()
# %% 7
trainer = training.Trainer(methods.Setup(steps=STEPS))
compared = {
  '1-bit MuLoCo': one_bit_muloco,
  'MuLoCo': methods.GALLERY['muloco'],
  'DiLoCo': methods.BASELINES['diloco'],
}
found = {name: [trainer.train(make, seed) for seed in SEEDS] for name, make in compared.items()}

for name in found:
  loss, sent = np.mean(found[name], axis=0)
  print(f'{name}: held-out loss {loss:.3f}, {sent / 1e6:.2f} MB sent')
figure, axes = plt.subplots(figsize=(8, 5), layout='constrained')
report.draw(axes, found)
plt.show()
