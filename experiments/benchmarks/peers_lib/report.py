"""The results file, and the tables that are generated from it."""

from collections.abc import Iterable, Sequence
import json
import pathlib

from experiments.benchmarks.peers_lib import analysis
from experiments.benchmarks.peers_lib import spec as spec_lib

_BENCH = pathlib.Path(__file__).resolve().parents[1]
RESULTS = _BENCH / 'results' / 'peers.jsonl'
PAGE = _BENCH / 'peers.md'
MARKER = '<!-- tables -->'

_OURS = (spec_lib.DILOCO_JAX, spec_lib.DEFAULT)
_COLUMNS = {
  _OURS: 'diloco_jax',
  (spec_lib.TORCHFT, spec_lib.DEFAULT): 'torchft, default timeouts',
  (spec_lib.TORCHFT, spec_lib.SHORTEST): 'torchft, shortest timeouts',
  (spec_lib.DDP, spec_lib.DEFAULT): 'DDP, default timeouts',
  (spec_lib.DDP, spec_lib.SHORTEST): 'DDP, shortest timeouts',
}
# The label and the number of decimals of each metric.
_COMPARED = {
  'overhead_ms': ('Step overhead, ms', 1),
  'stall_s': ("Survivor's stall, s", 2),
  'rejoin_s': ('Time to rejoin, s', 1),
  'megabytes_per_step': ('Traffic per step, MB', 2),
  'memory_mib': ('Peak memory, MiB', 0),
}
_DETAILS = {
  'bare_step_ms': ('Bare step time, ms', 1),
  'cpu_overhead_ms': ('Added CPU time per worker and step, ms', 1),
  'steps_between_syncs': ('Steps between syncs', 2),
  'lost_s': ("Survivor's total lost time, s", 2),
  'sync_gap_s': ("Survivor's longest time between syncs, s", 2),
  'imported_s': ('Kill to end of imports, s', 1),
  'ready_s': ('Kill to start of first step, s', 1),
  'workers_mib': ('Peak memory of all workers, MiB', 0),
  'coordinator_mib': ('Peak memory of coordinator, MiB', 0),
}
FP8_RATIO = 0.25  # Of torchft's traffic in fp8 to float32, without its scales.

_Results = dict[tuple[str, str, str], analysis.Result]


def _by_key(results: Iterable[analysis.Result]) -> _Results:
  return {(x['size'], x['system'], x['timeouts']): x for x in results}


def load(path: pathlib.Path) -> list[analysis.Result]:
  lines = path.read_text('utf-8').splitlines() if path.exists() else []
  return [json.loads(line) for line in lines]


def store(path: pathlib.Path, result: analysis.Result) -> None:
  """Adds a result, in place of an earlier one of the same trial."""
  kept = _by_key([*load(path), result]).values()
  path.write_text(''.join(json.dumps(x) + '\n' for x in kept), 'utf-8')


def _markdown(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
  lines = [header, ['---'] * len(header), *rows]
  return '\n'.join(f'| {" | ".join(line)} |' for line in lines)


def _estimate(
  results: _Results, key: tuple[str, str, str], metric: str
) -> analysis.Estimate | None:
  return results[key]['metrics'].get(metric) if key in results else None


def _metric_table(
  results: _Results,
  sizes: Sequence[str],
  metrics: dict[str, tuple[str, int]],
  with_verdicts: bool,
) -> str:
  def cell(size: str, column: tuple[str, str], metric: str) -> str:
    value = _estimate(results, (size, *column), metric)
    if value is None:
      return 'failed' if (size, *column) in results else 'not run'
    digits = metrics[metric][1]
    margin = value['high'] - value['mean']
    text = f'{value["mean"]:z,.{digits}f} ± {margin:,.{digits}f}'
    ours = _estimate(results, (size, *_OURS), metric)
    if with_verdicts and ours and column != _OURS:
      text += f' ({analysis.verdict(ours, value)})'
    return text

  return _markdown(
    ['Metric', 'Parameters', *_COLUMNS.values()],
    (
      [label, size, *(cell(size, column, metric) for column in _COLUMNS)]
      for metric, (label, _) in metrics.items()
      for size in sizes
    ),
  )


def _compression_table(results: _Results, sizes: Sequence[str]) -> str:
  def row(size: str, system: str) -> list[str]:
    if codec := spec_lib.CODECS.get(system):
      found = [_estimate(results, (size, system, codec), x) for x in _COMPARED]
      cells = [
        f'{x["mean"]:z,.{digits}f} ± {x["high"] - x["mean"]:,.{digits}f}'
        if x
        else 'no result'
        for x, (_, digits) in zip(found, _COMPARED.values(), strict=True)
      ]
      return [f'{system}, {codec}', size, *cells]
    metric = 'megabytes_per_step'
    plain = _estimate(results, (size, system, spec_lib.DEFAULT), metric)
    computed = f'{FP8_RATIO * plain["mean"]:.2f} (computed)' if plain else ''
    cells = [computed if x == metric else '' for x in _COMPARED]
    return [f'{system}, fp8', size, *cells]

  return _markdown(
    ['System', 'Parameters', *(label for label, _ in _COMPARED.values())],
    (
      row(size, system)
      for size in sizes
      for system in spec_lib.SYSTEMS
      if any(key[:2] == (size, system) for key in results)
    ),
  )


def _trial_table(results: _Results) -> str:
  return _markdown(
    ['System', 'Parameters', 'Changed timeouts, s', 'Outcome', 'Commit'],
    (
      [
        result['system']
        + ('' if result['timeouts'] in spec_lib.TIMEOUTS else ', compressed'),
        result['size'],
        ', '.join(f'`{k}={v:g}`' for k, v in trial['settings'].items())
        or 'none',
        f'failed: {trial["failure"]}' if trial['failure'] else 'worked',
        result.get('commit', 'unknown'),
      ]
      for result in results.values()
      for trial in (*result.get('rejected', ()), result)
    ),
  )


def tables(lines: Iterable[analysis.Result]) -> str:
  """Returns all tables as Markdown."""
  results = _by_key(lines)
  sizes = [x for x in spec_lib.SIZES if any(key[0] == x for key in results)]
  return '\n\n'.join(
    (
      _metric_table(results, sizes, _COMPARED, with_verdicts=True),
      '### With compression',
      _compression_table(results, sizes),
      '### Details',
      _metric_table(results, sizes, _DETAILS, with_verdicts=False),
      '### Trials',
      _trial_table(results),
    )
  )


def page_table(lines: Iterable[analysis.Result]) -> str:
  """Returns the comparison at the largest size on loopback."""
  return _metric_table(_by_key(lines), ['30M'], _COMPARED, with_verdicts=True)


def has_markers(page: pathlib.Path) -> bool:
  return page.is_file() and page.read_text('utf-8').count(MARKER) == 2


def write_page(page: pathlib.Path, text: str) -> None:
  """Replaces what is between the page's two markers."""
  before, _, after = page.read_text('utf-8').split(MARKER)
  page.write_text(f'{before}{MARKER}\n\n{text}\n\n{MARKER}{after}', 'utf-8')
