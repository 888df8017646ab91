# %% 2
import diloco_jax
from diloco_jax import config as config_lib

config = config_lib.default_config()
config.islands = 4
config.steps = 400  # per island
config.data.sequence, config.data.batch = 64, 8
config.inner.lr = 1.2e-2
config.sync.fragments, config.sync.period, config.sync.overlap = 12, 24, 2
config.outer.momentum = 0.0
config.launch.step_floor_ms = 200  # Leaves island 1 the time to recompile.
config.metrics.eval_every_s = 3.0
config.metrics.tensorboard = False
run = config_lib.resolve(config)
task = diloco_jax.make_task(run)


def restart_one_island(running):
  if running.wait_for_step(100):
    running.stop_island(1)
  if running.wait_for_step(150):
    running.start_island(1)


result = diloco_jax.run(
  task, run, runtime='threads', during=restart_one_island
)
summary = result.summary
for key in ('merges', 'effective_h', 'eval_loss', 'tokens_trained',
            'tokens_merged', 'tokens_lost', 'faults'):
  print(f'{key:16} {summary[key]}')
# %% 3
import matplotlib.pyplot as plt

figure, axes = plt.subplots(figsize=(8, 4))
for name, rows in sorted(result.history.items()):
  if name.startswith('island'):
    points = [(x['t_s'], x['loss']) for x in rows if x.get('loss') is not None]
    times, losses = zip(*points)
    gaps = [b - a for a, b in zip(times, times[1:])]
    # Break the line while an island is down.
    xs, ys = [times[0]], [losses[0]]
    for gap, t, loss in zip(gaps, times[1:], losses[1:]):
      if gap > 3.0:
        xs.append(None), ys.append(None)
      xs.append(t), ys.append(loss)
    axes.plot(xs, ys, alpha=0.7, label=name.replace('_', ' '))
held_out = result.history['evaluator']
axes.plot([x['t_s'] for x in held_out], [x['eval_loss'] for x in held_out],
          'k.-', label='held-out loss of Θ')
axes.set(xlabel='seconds', ylabel='loss (nats per byte)', ylim=(None, 3.6))
axes.legend()
plt.show()
# %% 4
figure, axes = plt.subplots(figsize=(8, 2.4))
for line in result.tape:
  if line['kind'] == 'merge':
    for contribution in line['inputs']:
      axes.plot(line['t_s'], contribution[0], '.', color=f'C{contribution[0]}')
axes.set(xlabel='seconds', ylabel='island', yticks=range(4), ylim=(-0.5, 3.5))
plt.show()
# %% 5
import jax

print(task.sample(result.params, 300, jax.random.key(0)))
