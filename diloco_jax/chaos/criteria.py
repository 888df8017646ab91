"""Judges whether a run with injected faults has met the criteria of its plan."""

from collections import Counter
import pathlib
from typing import Any, NamedTuple

from diloco_jax.chaos import real
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.analysis import faults


class Check(NamedTuple):
  """One criterion."""

  name: str
  got: Any
  wanted: Any
  ok: bool


def injected(workdir: pathlib.Path) -> list[dict[str, Any]]:
  """The faults that struck, in order."""
  path = RunDir(workdir).chaos_tape
  if not path.exists():
    return []
  return [line for _, line in jsonl.read_lines(path)]


def goodput_bound(summary: dict[str, Any], islands: int) -> float:
  """1 - seconds that restarts took / (islands x seconds of training)."""
  deaths = [
    x
    for x in summary['faults']
    if x['kind'] == faults.DEATH and x['target'].startswith('island_')
  ]
  train_s = summary['train_s'] or 0.0
  down = sum(
    train_s - x['t_s'] if x['back_s'] is None else x['back_s'] for x in deaths
  )
  return 1.0 - down / (islands * train_s) if train_s else 0.0


def _due_back(summary: dict[str, Any]) -> list[dict[str, Any]]:
  """Faults after which a participant came back, or had the time to."""
  found = summary['faults']
  back = [x['back_s'] for x in found if x['back_s'] is not None]
  time_s = max([BACK_S, *(2 * x for x in back)])
  return [
    x
    for x in found
    if x['back_s'] is not None
    or (x['kind'] == faults.DEATH and x['t_s'] + time_s < summary['wall_s'])
  ]


def checks(
  summary: dict[str, Any], criteria: real.Criteria, islands: int
) -> list[Check]:
  """Every criterion that is asked for."""
  made = []

  def at_least(name: str, got: float | None, wanted: float | None) -> None:
    if wanted is not None:
      ok = got is not None and got >= wanted
      made.append(Check(name, got, wanted, ok))

  bound = goodput_bound(summary, islands)
  goodput = summary['goodput'] or 0.0
  at_least(
    'goodput_of_bound', goodput / bound if bound else None,
    criteria.goodput_of_bound,
  )  # fmt: skip
  live = summary['islands_live_in_rounds']
  at_least('live', live / islands if live else None, criteria.live)
  participating = summary['islands_participating']
  at_least(
    'participating', participating / live if live else None,
    criteria.participating,
  )  # fmt: skip
  if criteria.all_merge_again:
    due = _due_back(summary)
    merged = [x for x in due if x['first_merge_s'] is not None]
    made.append(
      Check('all_merge_again', len(merged), len(due), len(merged) == len(due))
    )
  return made


def entry(
  workdir: pathlib.Path,
  summary: dict[str, Any],
  criteria: real.Criteria,
  islands: int,
) -> dict[str, Any]:
  """What summary.json says of it, under `chaos`."""
  struck = Counter(line['fault'] for line in injected(workdir))
  found = checks(summary, criteria, islands)
  return {
    'injected': dict(sorted(struck.items())),
    'goodput_bound': round(goodput_bound(summary, islands), 4),
    'criteria': {
      x.name: {'got': x.got, 'wanted': x.wanted, 'ok': x.ok} for x in found
    },
    'ok': all(x.ok for x in found),
  }


BACK_S = 60.0  # at least, until a participant that is still away is missed
