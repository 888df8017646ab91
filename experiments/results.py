"""The raw lines of a study: one a run, each with the commit that made it."""

import argparse
from collections.abc import Sequence
import fcntl
import functools
import json
import math
import os
import pathlib
import subprocess
from typing import Any

from diloco_jax.data.text import corpus as corpus_lib
from diloco_jax.host.fs import disk

Row = dict[str, Any]
FILE = 'results.jsonl'
KEY = ('arm', 'seed', 'steps')  # what tells one run from another
# The `text` of the published comparison of methods: the library of Debian's Python 3.11.2.
PUBLISHED_TEXT = 'bff31125e1ff'


@functools.cache
def commit() -> str:
  """The commit that is checked out; 'unknown' outside of a repository."""
  try:
    return subprocess.check_output(
      ['git', 'rev-parse', '--short', 'HEAD'],
      cwd=pathlib.Path(__file__).parent, stderr=subprocess.DEVNULL, text=True,
    ).strip()  # fmt: skip
  except (OSError, subprocess.CalledProcessError):
    return 'unknown'


@functools.cache
def text() -> str:
  """Returns a hash of the default corpus, which differs between Python versions."""
  return corpus_lib.default('').sha256[:12]


def reported_text(folder: pathlib.Path) -> str:
  """Returns this machine's text if a study has run on it, or else its first one."""
  texts = [str(row['text']) for row in _lines(folder) if 'text' in row]
  return texts[0] if texts and text() not in texts else text()


def _lines(folder: pathlib.Path) -> list[Row]:
  path = folder / FILE
  if not path.exists():
    return []
  return [json.loads(x) for x in path.read_text('utf-8').splitlines()]


def read(folder: pathlib.Path, again: bool = False) -> list[Row]:
  """The lines of a study; a loss that was not finite is infinite.

  Args:
    folder: of the study.
    again: only those of this commit, so that the others count as not done.
  """
  diverged = {'eval_loss': math.inf}
  return [
    row | diverged if row.get('eval_loss', 0.0) is None else row
    for row in _lines(folder)
    if not again or row.get('commit') == commit()
  ]


def keep(folder: pathlib.Path, line: Row, key: Sequence[str] = KEY) -> None:
  """Write the line of a run, in place of an earlier one of the same run."""
  lock = os.open(folder, os.O_RDONLY)
  try:
    # Two commands may work on one study, with other seeds for example.
    fcntl.flock(lock, fcntl.LOCK_EX)
    rows = [*_lines(folder), line | {'commit': commit()}]
    newest = {tuple(row[x] for x in key): row for row in rows}
    text = ''.join(json.dumps(row) + '\n' for row in newest.values())
    disk.write_atomic(folder / FILE, text)
  finally:
    os.close(lock)


def seeds(text: str) -> list[int]:
  """The value of a flag such as `--seeds=0,1,2`."""
  return [int(x) for x in text.split(',')]


def parser(doc: str) -> argparse.ArgumentParser:
  """The flags that every study has."""
  flags = argparse.ArgumentParser(description=doc.splitlines()[0])
  flags.add_argument('--smoke', action='store_true', help='a short check')
  flags.add_argument('--table', action='store_true', help='tables only')
  flags.add_argument(
    '--again',
    action='store_true',
    help='also repeat the runs of other commits, and replace their lines',
  )
  flags.add_argument('--seeds', type=seeds, default='0,1,2')
  return flags
