"""A headless Chromium that loads a page of this machine."""

import os
import pathlib
import shutil
import subprocess
import tempfile

NAMES = ('google-chrome', 'chromium', 'chromium-browser')
LOADED_MS = 4000  # of the page's own time, until it is looked at
TIMEOUT_S = 60


def find() -> str | None:
  """The browser's program; None: there is none on the path."""
  return next(filter(None, map(shutil.which, NAMES)), None)


def _load(url: str, *flags: str) -> str:
  program = find()
  assert program is not None, f'none of {", ".join(NAMES)} is installed'
  with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
    command = [
      program, '--headless', '--disable-gpu', '--no-first-run',
      '--disable-background-networking', '--disable-component-update',
      '--disable-sync', '--hide-scrollbars', f'--user-data-dir={profile}',
      f'--virtual-time-budget={LOADED_MS}', *flags,
    ]  # fmt: skip
    if hasattr(os, 'geteuid') and os.geteuid() == 0:
      command.append('--no-sandbox')  # without it root cannot start it
    done = subprocess.run(
      [*command, url], capture_output=True, text=True, timeout=TIMEOUT_S,
      check=True,
    )  # fmt: skip
  return done.stdout


def document(url: str) -> str:
  """The page's elements, after its script has run, as HTML."""
  return _load(url, '--dump-dom')


def picture(url: str, path: pathlib.Path, width: int, height: int) -> None:
  """Saves a PNG screenshot of the page in a window of this size in pixels."""
  _load(url, f'--window-size={width},{height}', f'--screenshot={path}')
