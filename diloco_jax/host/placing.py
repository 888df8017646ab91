"""Where threads beside the training compute."""

import contextlib

import jax

from diloco_jax.host.loop import Worker


def on_host() -> contextlib.AbstractContextManager[object]:
  """Returns a context that computes on the host if there is an accelerator."""
  if jax.default_backend() != 'cpu':
    with contextlib.suppress(RuntimeError):  # it may be switched off
      # `jax.devices` also lists the devices of an island's other hosts.
      return jax.default_device(jax.local_devices(backend='cpu')[0])
  return contextlib.nullcontext()


def keep_on_host(worker: Worker) -> None:
  """Have a worker compute on the host: accelerators have steps to do first."""
  worker.stay_within(on_host())
