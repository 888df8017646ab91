"""Arrays beside the tape: what was merged, so that Θ can be made again."""

from collections.abc import Callable, Mapping, Sequence
import pathlib
from typing import Any

import numpy as np

START = 'start'  # Θ(0), a member for each fragment
PACKED = '_packed'  # Follows the name of a merge, for its quantized inputs.


def of_merge(incarnation: int, number: int) -> str:
  """The name of what one round merged."""
  return f'merge_{incarnation}_{number}'


def of_restart(incarnation: int) -> tuple[str, str]:
  """The names of Θ and of b that a syncer which came back began with."""
  return f'restart_{incarnation}', f'restart_{incarnation}_outer'


def writer(folder: pathlib.Path) -> Callable[[str, Sequence[Any]], None]:
  """Saves lists of fragments under names; 4 bytes a parameter each."""
  folder.mkdir(parents=True, exist_ok=True)

  def keep(name: str, members: Sequence[Mapping[str, Any]]) -> None:
    flat = {
      f'{index}:{path}': np.asarray(x)
      for index, member in enumerate(members)
      for path, x in member.items()
    }
    np.savez(folder / f'{name}.npz', **flat)

  return keep


def read(
  folder: pathlib.Path, name: str, count: int = 0
) -> list[dict[str, np.ndarray]]:
  """The fragments of one name, in their order. Raises OSError, ValueError.

  The first `count` are returned even if they are empty, as the state of a
  stateless optimizer is.
  """
  members: dict[int, dict[str, np.ndarray]] = {k: {} for k in range(count)}
  with np.load(folder / f'{name}.npz', allow_pickle=False) as kept:
    for key in kept.files:
      index, _, path = key.partition(':')
      members.setdefault(int(index), {})[path] = kept[key]
  return [members[index] for index in sorted(members)]
