"""Runs processes for hours under crashes, and checks that nothing grows.

  python -m experiments.chaos.long_soak --folder=DIR --out=FILE [--minutes=120]

Three islands train a tiny model with int4 in an emulated bucket, while the
status page is scraped. Islands 1 and 2 are killed in turn. In the first half,
the syncer is killed too, and the run moves twice to an empty staging folder. The
launcher, the syncer and island 0 then live through the second half. It needs the
`test` extra. With --minutes=0, it only analyzes what DIR holds.
"""

import argparse
import collections
from collections.abc import Iterator
import contextlib
import gzip
import itertools
import json
import os
import pathlib
import signal
import statistics
import sys
import time
import urllib.request

import portpicker
import psutil

from diloco_jax.bucket import reading
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.jsonl import Row
from tests.data import object_store

SETTINGS = {
  'islands': 3,
  'steps': 10_000_000,
  'sync.fragments': 4,
  'sync.period': 4,
  'sync.upload': 'int4',
  'launch.runtime': 'processes',
  'launch.step_floor_ms': 40,
  'launch.pin_cores': False,
  'launch.restart.forgive_s': 1.0,
  'checkpoint.keep_every': 5000,
  'metrics.tensorboard': True,
}
STEP_TOKENS = 32  # Of the config `tiny`.
ISLAND_EVERY_S = 20.0
SYNCER_EVERY_S = 150.0
SAMPLE_EVERY_S = 5.0
GROWTH_MAX = 0.1
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Machine:
  """A launcher with a staging folder of its own."""

  def __init__(self, url: str, folder: pathlib.Path) -> None:
    os.environ[locations.STAGING_VARIABLE] = str(folder)
    self.paths = RunDir(locations.staging(url, locations.MAIN))
    self._port = portpicker.pick_unused_port()
    settings = SETTINGS | {'metrics.status_port': self._port}
    flags = [f'--config.{k}={x}' for k, x in settings.items()]
    with folder.with_suffix('.log').open('w') as log:
      self.launcher = psutil.Popen(
        [
          sys.executable,
          '-m',
          'diloco_jax',
          'train',
          '--config=tiny',
          f'--workdir={url}',
          *flags,
        ],
        stdout=log,
        stderr=log,
      )

  def processes(self) -> dict[str, psutil.Process]:
    """Returns the launcher, and those of its children that have joined."""
    found = {'launcher': self.launcher}
    children = {x.pid: x for x in self.launcher.children()}
    with contextlib.suppress(FileNotFoundError):
      for x in json.loads(self.paths.processes.read_bytes()):
        if x['ended_s'] is None and x['incarnation'] and x['pid'] in children:
          found[f'{x["role"]}_{x["index"]}'] = children[x['pid']]
    return found

  def kill(self, name: str) -> bool:
    with contextlib.suppress(KeyError, psutil.NoSuchProcess):
      self.processes()[name].kill()
      return True
    return False

  def sample(self) -> Row:
    row = {}
    for name, x in self.processes().items():
      with contextlib.suppress(psutil.Error):
        row[name] = {
          'pid': x.pid,
          'memory_mib': x.memory_info().rss / 2**20,
          'descriptors': x.num_fds(),
          'threads': x.num_threads(),
        }
    with contextlib.suppress(OSError):
      for path in ('status.json', 'metrics'):
        with _DIRECT.open(
          f'http://127.0.0.1:{self._port}/{path}', timeout=10
        ) as reply:
          lines = reply.read().decode().splitlines()
      row['scrape'] = {
        k: float(x)
        for k, x in (x.split() for x in lines if x[0] != '#' and '{' not in x)
      }
    return row

  def stop(self) -> None:
    if self.launcher.poll() is None:
      self.launcher.send_signal(signal.SIGTERM)
      self.launcher.wait()


def soak(url: str, folder: pathlib.Path, seconds: float) -> Iterator[Row]:
  """Trains, injects the faults, and yields the samples."""
  began = time.monotonic()
  due = {
    'island_1': ISLAND_EVERY_S,
    'island_2': 2 * ISLAND_EVERY_S,
    'syncer_0': SYNCER_EVERY_S / 3,
  }
  for number, share in enumerate((0.15, 0.3, 1.0)):
    machine = Machine(url, folder / f'machine_{number}')
    try:
      while (now := time.monotonic() - began) < share * seconds:
        if machine.launcher.poll() is not None:
          raise RuntimeError(f'the launcher has ended; see {folder}')
        yield {'share': now / seconds, 't_s': now, **machine.sample()}
        for name, at in due.items():
          is_syncer = name == 'syncer_0'
          if (
            now >= at
            and not (is_syncer and now > 0.48 * seconds)
            and machine.kill(name)
          ):
            every_s = SYNCER_EVERY_S if is_syncer else 2 * ISLAND_EVERY_S
            due[name] += every_s * (1 + (now - at) // every_s)
        time.sleep(SAMPLE_EVERY_S)
    finally:
      machine.stop()


def growth(samples: list[Row]) -> Row:
  """Compares the medians of minutes 70 to 75 and 115 to 120, or their like."""
  late = [x for x in samples if x['share'] >= 70 / 120]
  window = max(1, len(late) // 10)
  found = {}
  for name in ('launcher', 'syncer_0', 'island_0'):
    own = [x[name] for x in late if name in x]
    found[name] = {
      'processes': len(
        {x[name]['pid'] for x in samples if name in x and x['share'] >= 0.5}
      )
    }
    for key in ('memory_mib', 'descriptors', 'threads'):
      values = [round(x[key], 1) for x in own]
      found[name][key] = {
        'first': statistics.median(values[:window]),
        'last': statistics.median(values[-window:]),
        'most': max(values),
      }
  return found


def lines_of(*paths: pathlib.Path) -> Iterator[Row]:
  for path in paths:
    with (gzip.open if path.suffix == '.gz' else open)(path, 'rb') as file:
      yield from (
        json.loads(x) for x in file if b'"kind":"event"' not in x[:48]
      )


def count(run: pathlib.Path, samples: list[Row]) -> Row:
  """Counts from the steps in the raw logs, without the library's readers."""
  kinds = collections.Counter()
  merges = []
  kept = collections.defaultdict(list)
  by_incarnation = {}  # Some are killed before they write a metrics row.
  for x in lines_of(
    *sorted(run.glob('tape/syncer.sealed/[0-9]*')), run / 'tape/syncer.jsonl'
  ):
    kinds[x['kind']] += x.get('island', 0) >= 0
    if x['kind'] == 'run_started':
      sizes = x['sizes']
    elif x['kind'] == 'merge':
      merges.append(
        STEP_TOKENS * sum(y[3] for y in x['inputs']) * sizes[x['fragment']]
      )
      kept[x['fragment']].append(merges[-1])
    elif x['kind'] == 'island_total':
      by_incarnation[x['island'], x['incarnation']] = max(0, x['steps'])
    elif x['kind'] == 'recovered':
      for p, (_, number) in enumerate(x['parents']):
        del kept[p][number:]
  so_far = [
    round(x / sum(sizes)) for x in itertools.accumulate(merges, initial=0)
  ]
  scrapes = [
    x['scrape']
    for x in samples
    if 'diloco_tokens_merged_total' in x.get('scrape', ())
  ]
  rows = collections.Counter()
  for k in range(SETTINGS['islands']):
    for x in lines_of(run / f'metrics/island_{k}.jsonl'):
      rows[k, x['incarnation']] += x['steps']
  by_incarnation.update(rows)
  return {
    'merges': len(merges),
    'island_restarts': kinds['admitted'] - SETTINGS['islands'],
    'syncer_restarts': kinds['run_started'] - 1,
    'tokens_merged': round(sum(map(sum, kept.values())) / sum(sizes)),
    'tokens_trained': rows.total() * STEP_TOKENS,
    'inner_steps_total': sum(by_incarnation.values()),
    'scrapes': len(scrapes),
    'wrong_scrapes': sum(
      x['diloco_tokens_merged_total'] != so_far[int(x['diloco_merges_total'])]
      for x in scrapes
    ),
  }


def analyze(folder: pathlib.Path) -> Row:
  samples = list(lines_of(folder / 'samples.jsonl'))
  summary = json.loads(RunDir(folder / 'run').summary.read_bytes())
  counted = count(folder / 'run', samples)
  reported = {
    x: summary[x]
    for x in ('merges', 'tokens_merged', 'tokens_trained', 'inner_steps_total')
  }
  grown = growth(samples)
  return {
    'minutes': round(samples[-1]['t_s'] / 60),
    'counted': counted,
    'reported': reported,
    'growth': grown,
    'counts_agree': reported.items() <= counted.items()
    and not counted['wrong_scrapes'],
    'nothing_grows': all(
      x == 1
      if key == 'processes'
      else x['last'] <= (1 + GROWTH_MAX) * x['first']
      for own in grown.values()
      for key, x in own.items()
    ),
  }


def main() -> int:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--folder', type=pathlib.Path, required=True)
  parser.add_argument('--out', type=pathlib.Path, required=True)
  parser.add_argument('--minutes', type=float, default=120)
  args = parser.parse_args()
  folder = args.folder.absolute()
  if args.minutes:
    folder.mkdir(parents=True)
    with (
      object_store.serve('s3') as store,
      (folder / 'samples.jsonl').open('w') as file,
    ):
      url = f'{store.url}/run'
      for row in soak(url, folder, 60 * args.minutes):
        print(json.dumps(row), file=file, flush=True)
      reading.local(url, reading.RECORDS).rename(folder / 'run')
  result = analyze(folder)
  args.out.write_text(json.dumps(result, indent=2) + '\n')
  return int(not (result['counts_agree'] and result['nothing_grows']))


if __name__ == '__main__':
  sys.exit(main())
