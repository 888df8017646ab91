"""Measures a restart's reading time and the event log's size as a run ages.

  diloco-jax train --config=quickstart --workdir=runs/quickstart
  python experiments/benchmarks/event_log.py --run=runs/quickstart [--out=FILE]

The syncer's log of that run is repeated with renumbered merges and new digests,
once as a plain file and once with the default sealing. The times are the CPU
time of the fastest of three reads, with the files in the page cache. The
launcher caches its totals for both kinds of log, once it has read enough lines.
"""

import argparse
from collections.abc import Callable, Iterator
import json
import pathlib
import random
import tempfile
import time

from diloco_jax import config
from diloco_jax.protocol.settings import Settings
from diloco_jax.roles import recorder
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.event_log import tape_records
from diloco_jax.telemetry.event_log import tape_recovery
from diloco_jax.telemetry.event_log import tape_segments

REPEATED = ('round_opened', 'round_closed', 'merge', 'snapshot')
ONCE = ('machine', 'run_started', 'seeded', 'admitted', 'joined')


def repeated(
  lines: list[bytes], settings: Settings, times: int
) -> Iterator[bytes]:
  """Yields the log of a run that is `times` as long."""
  rng = random.Random(0)
  merges = [0] * settings.fragments
  for repetition in range(times):
    for raw in lines:
      if tape_segments.is_event(raw):
        yield raw
        continue
      line = json.loads(raw)
      if line['kind'] == 'merge':
        p, digest = line['fragment'], rng.randbytes(16).hex()
        line.update(parent=[1, merges[p]], version=[1, merges[p] + 1])
        line.update(digest=digest, digest_f32=digest, drain=False)
        line['slot'] = sum(merges)
        merges[p] += 1
      elif line['kind'] == 'snapshot':
        line['versions'] = [[1, x] for x in merges]
      if line['kind'] in REPEATED or (line['kind'] in ONCE and not repetition):
        yield jsonl.encode_line(line)


def fastest_s(function: Callable[[], object]) -> float:
  times = []
  for _ in range(3):
    start = time.process_time()
    function()
    times.append(time.process_time() - start)
  return round(min(times), 3)


def measure(
  source: pathlib.Path, times: int, is_sealed: bool, folder: pathlib.Path
) -> jsonl.Row:
  lines = RunDir(source).syncer_tape.read_bytes().splitlines(keepends=True)
  settings = tape_records.settings_of(json.loads(lines[0]))
  log = RunDir(folder).syncer_tape
  defaults = config.resolve(config.default_config())
  sealing = recorder.syncer_sealing_of(defaults, log, settings)
  if not is_sealed:
    sealing = sealing._replace(segment_bytes=0)
  file = tape_segments.SealingFile(log, sealing)
  longest_s = 0.0
  for raw in repeated(lines, settings, times):
    start = time.process_time()
    file.append(raw)
    longest_s = max(longest_s, time.process_time() - start)
  file.close()
  live_reader.RunView(folder).catch_up()  # Saves, as a running launcher does.
  size = sum(x.stat().st_size for x in folder.rglob('*') if x.is_file())
  return {
    'global_steps': times * settings.steps,
    'sealed': is_sealed,
    'disk_mb': round(size / 1e6, 1),
    'current_file_mb': round(log.stat().st_size / 1e6, 1),
    'syncer_s': fastest_s(lambda: tape_recovery.read(log, settings).memory()),
    'launcher_s': fastest_s(lambda: live_reader.RunView(folder).catch_up()),
    'longest_append_s': round(longest_s, 3),
  }


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--run', type=pathlib.Path, required=True)
  parser.add_argument('--times', type=int, nargs='+', default=[20, 200])
  parser.add_argument('--out', type=pathlib.Path)
  args = parser.parse_args()
  rows = []
  for times in args.times:
    for is_sealed in (False, True):
      with tempfile.TemporaryDirectory() as folder:
        row = measure(args.run, times, is_sealed, pathlib.Path(folder))
      rows.append(json.dumps(row) + '\n')
      print(rows[-1], end='', flush=True)
  if args.out:
    args.out.write_text(''.join(rows))


if __name__ == '__main__':
  main()
