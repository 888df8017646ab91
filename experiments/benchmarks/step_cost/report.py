"""The costs of a step as lines of text."""

from collections.abc import Iterator, Mapping

from experiments.benchmarks.step_cost import cost

_SCALES = {'T': 1e12, 'GB': 1e9, 'ms': 1e-3}
_SMALLEST_SHOWN = 0.005  # In the unit of the line.
# Each row has a quantity, its unit, and the fact that it is compared with.
_TOTALS = (
  ('flops', 'T', 'model_flops'),
  ('sent', 'GB', 'least_sent'),
  ('memory', 'GB', ''),
  ('if due: sent', 'GB', ''),
  ('if due: memory', 'GB', ''),
)
# Each row has a quantity, its unit, and the words after the unit.
_LISTS = (
  ('sent by', 'GB', ''),
  ('if due: sent by', 'GB', ' if due'),
  ('seconds by', 'ms', ''),
)


def lines(
  costs: cost.Costs, facts: Mapping[str, float], chip: cost.Chip, top: int
) -> Iterator[str]:
  """Yields the totals, and then the `top` largest costs of each kind."""
  counts = {**facts, **costs.get('count', {})}
  yield ', '.join(f'{name} {value:.4g}' for name, value in counts.items())
  for quantity, unit, fact in _TOTALS:
    if quantity in costs:
      yield _total(costs, quantity, unit, facts.get(fact, 0))
  times = (f'{name} {1e3 * x:.1f}' for name, x in costs['seconds'].items())
  yield 'modelled ms: ' + ', '.join(times)
  if facts.get('model_flops') and 'flops' in costs:
    yield _ceiling(costs, facts['model_flops'], chip)
  for quantity, unit, remark in _LISTS:
    for label, value in _shown(costs, quantity, unit)[:top]:
      yield f'  {value:8.2f} {unit}{remark}  {label}'


def _shown(
  costs: cost.Costs, quantity: str, unit: str
) -> list[tuple[str, float]]:
  """Returns the labels and values, in `unit`, that are not negligible."""
  values = costs.get(quantity, {})
  scaled = [(label, x / _SCALES[unit]) for label, x in values.items()]
  return [(label, x) for label, x in scaled if x > _SMALLEST_SHOWN]


def _total(costs: cost.Costs, quantity: str, unit: str, least: float) -> str:
  total = cost.total(costs, quantity)
  line = f'{quantity}: {total / _SCALES[unit]:.4g} {unit}'
  if least:
    line += f' = {total / least:.2f} x the least'
  parts = [f'{label} {x:.4g}' for label, x in _shown(costs, quantity, unit)]
  if parts:
    line += f' ({", ".join(parts)})'
  return line


def _ceiling(costs: cost.Costs, model_flops: float, chip: cost.Chip) -> str:
  seconds = costs['seconds']
  ideal_s = model_flops / chip.bf16_flops_per_s
  overlapped_s = max(seconds['kernels'], seconds.get('links', 0))
  return (
    'MFU ceiling, not a measurement:'
    f' {cost.ceiling(costs, model_flops, chip):.1%}'
    f' ({ideal_s / overlapped_s:.1%} with full overlap,'
    f' {ideal_s / seconds["matmuls"]:.1%} with only the matrix products)'
  )
