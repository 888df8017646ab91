"""What the benchmark finds, as JSON and as text. This does not import JAX."""

from collections.abc import Iterator
import dataclasses
import json

from diloco_jax.models.options import XLA

SETUP = 'setup'
# The parts in the order in which they run, each in its own process.
CHOSEN, COMPARISON, PLAIN = PARTS = ('chosen', 'comparison', 'plain')
# The status of a part. It is `FAILED` until it has finished.
OK, FAILED = 'ok', 'failed'
OUT_OF_MEMORY, TIMED_OUT = 'out_of_memory', 'timed_out'


@dataclasses.dataclass(frozen=True, kw_only=True)
class Setup:
  """What is measured, and on which devices."""

  device_kind: str
  devices: int
  processes: int
  peak_flops_per_s: float | None  # Of all devices.
  adjusted: list[str]  # The flags that have fitted the config to the devices.
  attention: str | None  # The chosen kernel; None if the task has no choice.
  attention_reason: str | None
  step_tokens: int


@dataclasses.dataclass(frozen=True, kw_only=True)
class Timing:
  """The training step with one kernel. Sizes are per device."""

  status: str = FAILED
  detail: str = ''
  compile_s: float | None = None
  compiled_bytes: int | None = None  # The compiler's figure for the step.
  peak_bytes: int | None = None  # Measured.
  steps: int | None = None
  step_time_s: float | None = None
  tokens_per_s: float | None = None
  mfu: float | None = None


@dataclasses.dataclass(frozen=True, kw_only=True)
class Comparison:
  """The relative errors of the chosen kernel; None if they are not finite."""

  status: str = FAILED
  detail: str = ''
  batch: int | None = None
  sequence: int | None = None
  depth: int | None = None
  loss_error: float | None = None
  loss_tolerance: float | None = None
  gradient_error: float | None = None  # Of the worst tensor.
  gradient_tolerance: float | None = None
  worst_tensor: str | None = None
  agrees: bool | None = None


Record = Setup | Timing | Comparison


@dataclasses.dataclass
class Results:
  """All findings. A part that has not run is None."""

  setup: Setup | None = None
  chosen: Timing | None = None
  comparison: Comparison | None = None
  plain: Timing | None = None

  @property
  def is_fused(self) -> bool:
    """Whether there is a kernel to compare with plain attention."""
    return self.setup is not None and self.setup.attention not in (None, XLA)

  @property
  def passed(self) -> bool:
    """Plain attention may lack memory or time; all else has to work."""
    if self.chosen is None or self.chosen.status != OK:
      return False
    if not self.is_fused:
      return True
    agrees = self.comparison is not None and bool(self.comparison.agrees)
    return agrees and self.plain is not None and self.plain.status != FAILED

  def read(self, line: str) -> None:
    """Takes in a line from `encode`, which replaces any earlier of its name."""
    ((name, fields),) = json.loads(line).items()
    kind = {SETUP: Setup, COMPARISON: Comparison}.get(name, Timing)
    setattr(self, name, kind(**fields))

  def stop(self, part: str, status: str, detail: str) -> None:
    """Records why a part has not finished, and keeps what it found so far."""
    empty = Comparison() if part == COMPARISON else Timing()
    found = getattr(self, part) or empty
    setattr(
      self, part, dataclasses.replace(found, status=status, detail=detail)
    )


def encode(name: str, record: Record) -> str:
  """Returns a record as a line of JSON."""
  return json.dumps({name: dataclasses.asdict(record)}, allow_nan=False)


def as_json(results: Results) -> str:
  """Returns one JSON object with everything."""
  fields = {'passed': results.passed, **dataclasses.asdict(results)}
  return json.dumps(fields, allow_nan=False)


def lines(results: Results) -> Iterator[str]:
  """Yields the report for people."""
  setup = results.setup
  if setup is not None:
    yield from _setup(setup)
    yield ''
    yield from _table(results, setup)
    yield ''
  for part in (CHOSEN, PLAIN):
    timing = getattr(results, part)
    if timing is not None and timing.status != OK:
      yield f'{part}: {timing.status.replace("_", " ")}: {timing.detail}'
  if results.chosen is not None and results.chosen.status == OUT_OF_MEMORY:
    yield (
      'To measure a smaller step, pass for example --config.model.depth=2, a '
      'lower --config.data.batch or a higher --config.inner.accumulate.'
    )
  if results.comparison is not None:
    yield from _comparison(results.comparison)
  elif setup is not None:
    yield 'No fused kernel was chosen, so nothing was compared.'
  if not results.passed:
    yield 'FAILED'
  else:
    yield 'PASSED' if results.is_fused else 'The training step ran.'


def _setup(setup: Setup) -> Iterator[str]:
  yield (
    f'devices: {setup.devices} x {setup.device_kind}; processes: '
    f'{setup.processes}; tokens per step: {setup.step_tokens:,}'
  )
  if setup.adjusted:
    yield f'fitted to these devices with: {" ".join(setup.adjusted)}'
  if setup.attention is None:
    yield 'attention: model.attention does not apply to this task'
  else:
    yield f'attention: {setup.attention} ({setup.attention_reason})'
  if setup.device_kind == 'cpu':
    yield (
      'These figures are from a CPU and say nothing about an accelerator. Peak '
      "memory is the whole process's, including the compiler."
    )
  if setup.peak_flops_per_s is None:
    yield "MFU needs this device's peak: set --config.mesh.peak_tflops."


def _table(results: Results, setup: Setup) -> Iterator[str]:
  def cell(value: float | None, form: str, unit: float = 1) -> str:
    return '-' if value is None else format(value / unit, form)

  def row(name: str, *cells: str) -> str:
    return f'{name:<8}' + ''.join(f'{x:>14}' for x in cells)

  yield row('', 'tokens/s', 'MFU', 'step, s', 'peak, GiB', 'compiled, GiB')
  named = (setup.attention or 'step', results.chosen), (XLA, results.plain)
  for name, x in named:
    if x is not None:
      yield row(
        name,
        cell(x.tokens_per_s, ',.0f'),
        cell(x.mfu, '.1%'),
        cell(x.step_time_s, '.4g'),
        cell(x.peak_bytes, '.3f', 2**30),
        cell(x.compiled_bytes, '.3f', 2**30),
      )


def _comparison(x: Comparison) -> Iterator[str]:
  if x.status != OK:
    yield f'comparison: {x.status.replace("_", " ")}: {x.detail}'
    return

  def error(value: float | None, tolerance: float | None) -> str:
    text = 'not finite' if value is None else f'{value:.1e}'
    return f'{text} (tolerance {tolerance:.0e})'

  yield (
    f'The kernel {"agrees" if x.agrees else "DOES NOT AGREE"} with plain '
    f'attention at batch {x.batch}, sequence {x.sequence} and depth {x.depth}.'
  )
  yield f'  relative error of the loss: {error(x.loss_error, x.loss_tolerance)}'
  yield (
    '  relative L2 error of the gradient: '
    f'{error(x.gradient_error, x.gradient_tolerance)}, in {x.worst_tensor}'
  )
