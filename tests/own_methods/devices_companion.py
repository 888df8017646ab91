"""A rule, a callback and collectives on meshes of four CPU devices."""

import jax
import optax

from tests.own_methods import parts


def main():
  jax.config.update('jax_num_cpu_devices', 4)
  sharded = {'mesh.fsdp': 2, 'sync.fragments': 4}
  own = {'island_rule': parts.stateful(), 'callback': parts.Vandal}
  expected = parts.run(
    'virtual', {'mesh.data': 1, 'sync.fragments': 4}, **own
  ).params
  for runtime in 'one_program', 'threads':
    parts.assert_close(
      parts.run(runtime, sharded, **own).params, expected, 1e-5
    )
  mean = optax.stateless(lambda grads, _: jax.lax.pmean(grads, 'island'))
  found = parts.run(
    'one_program',
    sharded | {'inner.optimizer': 'adamw'},
    inner_optimizer=optax.chain(mean, optax.sgd(0.5)),
  )
  every_step = {'sync.fragments': 1, 'sync.period': 1, 'sync.overlap': 0}
  parts.assert_close(
    found.params, parts.run('one_program', every_step).params, 1e-5
  )


if __name__ == '__main__':
  main()
