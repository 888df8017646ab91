"""Runs the parts of the benchmark one after another, within a time limit.

Each part has its own process. A device's peak memory cannot be reset, and a
compilation cannot be interrupted in any other way. This process does not import
JAX, which would take the devices from the parts.
"""

from collections.abc import Sequence
import signal
import subprocess
import sys
import time

from diloco_jax.cli.benchmarking import results as results_lib
from diloco_jax.cli.benchmarking.results import Results
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

_DOING = {
  results_lib.CHOSEN: 'timing the training step',
  results_lib.COMPARISON: 'comparing the kernel with plain attention',
  results_lib.PLAIN: 'timing the training step with plain attention',
}
_NO_DEVICES = (
  ' before it had set up the devices and the task; on a slice of several '
  'hosts, run the command on all of them with --config.mesh.processes=N'
)


def run(command: Sequence[str], time_limit_s: float) -> Results:
  """Returns the findings of all parts that apply.

  Args:
    command: Runs a part, given `--part=NAME` as a further argument.
    time_limit_s: Each part gets half of what is left, and the last one all.

  Raises:
    UserError: The first part has refused its input, and said why on stderr.
  """
  results, deadline = Results(), time.monotonic() + time_limit_s
  for part in results_lib.PARTS:
    limit_s = max(0.0, deadline - time.monotonic())
    if part != results_lib.PARTS[-1]:
      limit_s /= 2
    sys.stderr.write(f'{_DOING[part]}, for at most {limit_s:.0f} s\n')
    _run_part(results, part, command, limit_s)
    if not results.is_fused:
      break
  return results


def _run_part(
  results: Results, part: str, command: Sequence[str], limit_s: float
) -> None:
  try:
    done = subprocess.run(
      [*command, f'--part={part}'],
      stdout=subprocess.PIPE,
      timeout=limit_s,
      check=False,
    )
    output, code = done.stdout, done.returncode
  except subprocess.TimeoutExpired as e:
    output, code = e.stdout or b'', None
  for line in output.decode(errors='replace').splitlines():
    # The interpreter may print before the part has redirected its output.
    if line.startswith('{"') and line.endswith('}}'):
      results.read(line)
  if code == UserError.EXIT_CODE and part == results_lib.CHOSEN:
    fix = 'see the message above'
    raise UserError([Problem('benchmark', 'input that it cannot use', '', fix)])
  if code is None:
    detail = f'it was stopped after {limit_s:.0f} s (see --time_limit_s)'
    detail += _NO_DEVICES if results.setup is None else ''
    results.stop(part, results_lib.TIMED_OUT, detail)
  elif code == -signal.SIGKILL:
    detail = 'its process was killed, perhaps for lack of host memory'
    results.stop(part, results_lib.FAILED, detail)
  elif code:
    detail = f'its process ended with code {code}; see the output above'
    results.stop(part, results_lib.FAILED, detail)
