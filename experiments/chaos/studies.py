"""What the studies of this folder share: running, reading, keeping rows."""

from collections.abc import Iterable
import json
import os
import pathlib
import subprocess
import sys
from typing import Any

from diloco_jax.telemetry.event_log.tape import iterate_tape

ROOT = pathlib.Path(__file__).resolve().parents[2]
HERE = pathlib.Path(__file__).resolve().parent


def train(
  config: str,
  workdir: pathlib.Path,
  flags: Iterable[str] = (),
  cache: pathlib.Path | None = None,
) -> tuple[int, dict[str, Any]]:
  """A run as a user starts it; its exit code and summary.

  Args:
    config: name of a file in experiments/configs.
    workdir: of the run.
    flags: more of them.
    cache: of compiled programs, shared by runs; None: each has its own.
  """
  env = dict(os.environ)
  if cache is not None:
    env |= {
      'JAX_COMPILATION_CACHE_DIR': str(cache),
      'JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS': '0',
      'JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES': '-1',
    }
  code = subprocess.call(
    [
      sys.executable, '-m', 'diloco_jax', 'train',
      f'--config=experiments/configs/{config}.py', f'--workdir={workdir}',
      *flags,
    ],
    cwd=ROOT,
    env=env,
    stdout=subprocess.DEVNULL,
  )  # fmt: skip
  return code, summary(workdir)


def summary(workdir: pathlib.Path) -> dict[str, Any]:
  return json.loads((workdir / 'summary.json').read_text('utf-8'))


def rows(path: pathlib.Path) -> list[dict[str, Any]]:
  if not path.exists():
    return []
  return [json.loads(x) for x in path.read_text('utf-8').splitlines() if x]


def tape(workdir: pathlib.Path, *kinds: str) -> list[dict[str, Any]]:
  """Decisions of the syncer of these kinds."""
  path = workdir / 'tape' / 'syncer.jsonl'
  lines = iterate_tape(path, events=False) if path.exists() else ()
  return [x for x in lines if x['kind'] in kinds]


def keep(name: str, row: dict[str, Any]) -> None:
  """Append a row to the study's results, and print it."""
  print(json.dumps(row), flush=True)
  with (HERE / f'{name}.jsonl').open('a', encoding='utf-8') as out:
    out.write(json.dumps(row) + '\n')


def percentile(values: list[float], share: float) -> float:
  ordered = sorted(values)
  return ordered[min(len(ordered) - 1, int(share * len(ordered)))]
