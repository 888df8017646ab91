"""A JAX profiler trace of some steps of an island."""

import logging
import pathlib

import jax


class Profile:
  """Traces the steps `steps`; a profiler that fails costs no step."""

  def __init__(self, steps: range, folder: pathlib.Path, done: int) -> None:
    """Starts nothing yet.

    Args:
      steps: inner steps of the island, counted from 0 on.
      folder: gets the trace.
      done: steps that the island has behind it; a restored one begins there.
    """
    self._steps = steps
    self._folder = folder
    self._next = done
    self._is_on = False

  def before_step(self, finished: int) -> None:
    """Call before each step.

    Args:
      finished: steps that the device has finished.
    """
    if self._is_on and finished >= self._steps.stop:
      self.close()
    elif not self._is_on and self._next in self._steps:
      self._is_on = self._tried(jax.profiler.start_trace, self._folder)
    self._next += 1

  def close(self) -> None:
    """Write the trace, if one is being made."""
    if self._is_on:
      self._tried(jax.profiler.stop_trace)
      self._is_on = False
      self._steps = range(0)

  def _tried(self, do: object, *args: pathlib.Path) -> bool:
    assert callable(do)
    try:
      do(*args)
    except (RuntimeError, OSError) as e:
      logging.warning('no profile in %s: %s', self._folder, e)
      self._steps = range(0)
      return False
    return True
