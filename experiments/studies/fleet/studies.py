"""What the studies of fleets share: raw rows, tables and a picture of them.

  python experiments/studies/fleet/studies.py

runs all of them, which takes two minutes on one core.
"""

import argparse
from collections.abc import Callable
import csv
import dataclasses
import pathlib
import subprocess
import sys
from typing import Any

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3]))

from diloco_jax.planner.fleet import command

Row = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Study:
  """A question to the model.

  Attributes:
    folder: where run.py and results.csv are.
    rows: makes the raw lines, from seeds.
    tables: of the lines, in Markdown.
    draw: the picture of the lines, as results.png; None: there is none.
  """

  folder: pathlib.Path
  rows: Callable[[], list[Row]]
  tables: Callable[[list[Row]], str]
  draw: Callable[[pathlib.Path, list[Row]], None] | None = None


def value(text: str) -> Any:
  """A cell of a CSV file: a number where it is one."""
  for kind in (int, float):
    try:
      return kind(text)
    except ValueError:
      pass
  return text


def read(path: pathlib.Path) -> list[Row]:
  with path.open(encoding='utf-8', newline='') as lines:
    return [
      {name: value(text) for name, text in row.items()}
      for row in csv.DictReader(lines)
    ]


def main(study: Study, doc: str) -> None:
  """Without --out also the picture is made anew, from the lines."""
  parser = argparse.ArgumentParser(description=doc.splitlines()[0])
  parser.add_argument(
    '--out', type=pathlib.Path, help='only write the raw lines, to this file'
  )
  args = parser.parse_args()
  out = args.out or study.folder / 'results.csv'
  out.parent.mkdir(parents=True, exist_ok=True)
  command.write(out, study.rows())
  rows = read(out)
  if args.out is None and study.draw is not None:
    study.draw(study.folder / 'results.png', rows)
  print(study.tables(rows))


if __name__ == '__main__':
  for path in sorted(pathlib.Path(__file__).parent.glob('*/run.py')):
    subprocess.run([sys.executable, path], check=True)
