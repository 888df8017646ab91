"""Options for the XLA compiler."""

import functools

import jax


@functools.cache
def cpu_compiler_options() -> dict[str, str | bool]:
  """Returns the options that make XLA schedule a CPU program for memory.

  By default it keeps every gradient and every update alive at once, which
  doubles the temporary memory of a step.
  """
  options: dict[str, str | bool] = {
    'xla_cpu_scheduler_type': 'CPU_SCHEDULER_TYPE_MEMORY_OPTIMIZED'
  }
  try:
    jax.jit(lambda: 0).lower().compile(options)
  except (jax.errors.JaxRuntimeError, ValueError):
    return {}  # This version of XLA does not have the option.
  return options
