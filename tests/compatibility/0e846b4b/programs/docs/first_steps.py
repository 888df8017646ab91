# %% 1
import diloco_jax
import jax

task, params = diloco_jax.load('runs/first')
print(sum(x.size for x in jax.tree.leaves(params)), 'parameters')
print(task.sample(params, 60, jax.random.key(0)))
