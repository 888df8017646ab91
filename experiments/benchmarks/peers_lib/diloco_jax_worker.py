"""A plain JAX training loop that joins a syncer with `diloco_jax.connect`."""

import functools
import time

import jax
import jax.numpy as jnp
import optax

import diloco_jax
from diloco_jax.host import allocator
from diloco_jax.protocol import messages
from experiments.benchmarks.peers_lib import spec as spec_lib
from experiments.benchmarks.peers_lib import workload

Layers = list[dict[str, jax.Array]]
OPTIMIZER = optax.adamw(spec_lib.INNER_LR, weight_decay=spec_lib.WEIGHT_DECAY)


def _loss(layers: Layers, batch: jax.Array) -> jax.Array:
  x, target = batch
  for layer in layers:
    x = jnp.tanh(x @ layer['weight'] + layer['bias'])
  return jnp.mean((x - target) ** 2)


@functools.partial(jax.jit, donate_argnums=(0, 1))
def _update(
  params: Layers, opt_state: optax.OptState, batch: jax.Array
) -> tuple[Layers, optax.OptState, jax.Array]:
  loss, grads = jax.value_and_grad(_loss)(params, batch)
  updates, opt_state = OPTIMIZER.update(grads, opt_state, params)
  return optax.apply_updates(params, updates), opt_state, loss


def main(spec: spec_lib.Spec, index: int) -> None:
  # As in PyTorch on a CPU. Otherwise the island's own programs would run during
  # the wait, which stands for a device that is busy.
  jax.config.update('jax_cpu_enable_async_dispatch', False)
  connect = diloco_jax.connect  # This triggers the package's lazy imports.
  worker = workload.Worker(spec, index)
  device = jax.devices()[0]
  params = jax.device_put(workload.initial_layers(spec.shape.width), device)
  opt_state = jax.device_put(OPTIMIZER.init(params), device)

  def bare_step(wait_s: float) -> jax.Array:
    nonlocal params, opt_state
    time.sleep(wait_s)
    params, opt_state, loss = _update(params, opt_state, worker.batch())
    return loss.block_until_ready()

  if not worker.is_restart:
    # `connect` does this too, and it changes the time of the real step.
    allocator.configure(spec.shape.parameters)
  worker.measure_bare_loop(bare_step)
  worker.log('built')
  island = connect(
    f'{spec.host()}:{spec_lib.PORT}',
    params,
    token=spec.path('run/token').read_text().strip(),
    extra=opt_state,
    index=index,
  )
  if worker.is_restart and island.entry != messages.PEER_STATE:
    raise RuntimeError('the optimizer state was not transferred')
  params, opt_state = island.params, island.extra
  worker.log('joined', incarnation=island.incarnation)

  def step(wait_s: float) -> None:
    nonlocal params
    loss = bare_step(wait_s)
    params = island.step(
      params, tokens=spec_lib.BATCH, loss=loss, extra=opt_state
    )
    if island.should_stop:
      raise RuntimeError(f'the island has stopped: {island.stop_reason}')

  worker.train(step)
