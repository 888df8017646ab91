"""The pictures of docs/status_page.md: two runs, looked at by a browser.

  python experiments/status/pictures.py [quickstart] [storm]
  python experiments/status/pictures.py --workdir=DIR [--output=FILE]

Needs Chromium on the path. Takes about
eight minutes on two CPU cores. Writes docs/status_*.png. With --workdir it
trains nothing and takes one screenshot of that run, finished or in progress.
"""

import argparse
from collections.abc import Callable
import contextlib
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from diloco_jax.status import dashboard  # noqa: E402
from diloco_jax.status import server  # noqa: E402
from diloco_jax.telemetry.run_dir import RunDir  # noqa: E402
from experiments.status import browser  # noqa: E402

DOCS = ROOT / 'docs'
TIMEOUT_S = 900
# The quickstart with a smaller model, so that steps are short on any machine.
FLAGS = (
  '--config.model.width=32', '--config.model.depth=2', '--config.data.batch=4',
  '--config.launch.step_floor_ms=150',
)  # fmt: skip


@contextlib.contextmanager
def running(folder: pathlib.Path, *words: str):
  """`python -m diloco_jax`, begun in a folder and ended at the latest here."""
  process = subprocess.Popen(
    [sys.executable, '-m', 'diloco_jax', *words],
    cwd=folder,
    env={**os.environ, 'PYTHONPATH': str(ROOT), 'JAX_PLATFORMS': 'cpu'},
    stdout=subprocess.PIPE,
    text=True,
  )
  try:
    yield process
  finally:
    if process.poll() is None:
      process.terminate()
    process.communicate(timeout=TIMEOUT_S)


def train(folder: pathlib.Path, name: str, *flags: str):
  config = ROOT / 'experiments' / 'configs' / 'quickstart.py'
  return running(
    folder, 'train', f'--config={config}', f'--workdir=runs/{name}', *FLAGS,
    *flags,
  )  # fmt: skip


def wait(process, workdir: pathlib.Path, until: Callable[[dict], bool]) -> str:
  """The page's address, once what it tells is as wanted."""
  address = RunDir(workdir).status_address
  deadline = time.monotonic() + TIMEOUT_S
  while time.monotonic() < deadline and process.poll() is None:
    if address.exists():
      url = address.read_text()
      with urllib.request.urlopen(f'{url}status.json') as answer:
        if until(json.load(answer)):
          return url
    time.sleep(1.0)
  sys.exit(f'{workdir} was never as the picture needs it')


def many_faults(told: dict) -> bool:
  merged = [x for x in told['faults'] if x['first_merge_s'] is not None]
  return len(told['faults']) >= 4 and len(merged) >= 2


def existing(workdir: pathlib.Path, output: pathlib.Path) -> None:
  """Takes a screenshot of the status page of a run directory."""
  board = dashboard.Board(workdir, name=workdir.resolve().name)
  while (latest := board.latest())['behind']:
    pass
  if not latest['islands']:
    sys.exit(f'{workdir} does not contain a run')
  with contextlib.closing(server.StatusServer(board)) as page:
    browser.picture(page.url, output.resolve(), 1100, 900)


def quickstart(folder: pathlib.Path) -> None:
  """A healthy run, and the same when it is over."""
  with train(folder, 'quickstart', '--config.steps=500') as run:
    workdir = folder / 'runs' / 'quickstart'
    url = wait(run, workdir, lambda x: (x['run']['global_step'] or 0) >= 300)
    browser.picture(url, DOCS / 'status_healthy.png', 1100, 1000)
    browser.picture(url, DOCS / 'status_phone.png', 500, 1000, dark=True)
    run.wait(TIMEOUT_S)
  existing(workdir, DOCS / 'status_finished.png')


def storm(folder: pathlib.Path) -> None:
  """A run under faults."""
  plan = pathlib.Path(__file__).with_name('storm_plan.py')
  flags = (f'--config.chaos={plan}', '--config.steps=5000')
  with train(folder, 'storm', *flags) as run:
    url = wait(run, folder / 'runs' / 'storm', many_faults)
    browser.picture(url, DOCS / 'status_storm.png', 1100, 1250, dark=True)


def main() -> None:
  scenes = {'quickstart': quickstart, 'storm': storm}
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('scenes', nargs='*', help=', '.join(scenes))
  parser.add_argument('--workdir', type=pathlib.Path)
  parser.add_argument(
    '--output', type=pathlib.Path, default=DOCS / 'status_healthy.png'
  )
  args = parser.parse_args()
  if args.workdir:
    existing(args.workdir, args.output)
    return
  with tempfile.TemporaryDirectory() as folder:
    for name in args.scenes or scenes:
      scenes[name](pathlib.Path(folder))


if __name__ == '__main__':
  main()
