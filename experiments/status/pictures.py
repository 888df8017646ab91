"""Takes a screenshot of the status page of a finished or running run.

  python experiments/status/pictures.py --workdir=DIR [--output=FILE]

It needs Chromium on the path. By default it writes docs/status_healthy.png,
which shows the quickstart shortly before it ends.
"""

import argparse
import contextlib
import pathlib
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from diloco_jax.status import dashboard  # noqa: E402
from diloco_jax.status import server  # noqa: E402
from experiments.status import browser  # noqa: E402


def screenshot(workdir: pathlib.Path, output: pathlib.Path) -> None:
  """Takes a screenshot of the status page of a run directory."""
  board = dashboard.Board(workdir, name=workdir.resolve().name)
  while (latest := board.latest())['behind']:
    pass
  if not latest['islands']:
    sys.exit(f'{workdir} does not contain a run')
  with contextlib.closing(server.StatusServer(board)) as page:
    browser.picture(page.url, output.resolve(), 1100, 900)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('--workdir', type=pathlib.Path, required=True)
  parser.add_argument(
    '--output', type=pathlib.Path, default=ROOT / 'docs' / 'status_healthy.png'
  )
  args = parser.parse_args()
  screenshot(args.workdir, args.output)


if __name__ == '__main__':
  main()
