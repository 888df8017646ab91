"""Lets each job of the syncer queue the next one without the shared storage.

Python, the config and the log may all be on that storage. The job's script, of
which Slurm keeps a copy on the node, therefore submits itself again before it
touches any of them. Its argument counts the *attempts*: the jobs in a row that
have not run for `launch.restart.forgive_s`.
"""

import os
import shlex

from diloco_jax.config.schema import RestartOptions
from diloco_jax.launch.slurm import jobs

_VARIABLE = 'DILOCO_JAX_ATTEMPT'
_DELAY_MAX_S = 3600
_PRELUDE = """\
attempt=${{1:-{attempt}}}
if (( {tries_max} == 0 || attempt <= {tries_max} )); then (
  unset $(compgen -e | grep -Ex '{inherited}' | grep -Ev '^SLURM_(CONF|JWT|CLUSTERS$)')
  delay=$(( {first_s} << (attempt < 14 ? attempt : 14) >> 2 ))
  (( attempt == 1 )) || begin=--begin=now+$(( delay < {most_s} ? delay : {most_s} ))
  {sbatch} $begin "$0" $(( attempt + 1 ))
) fi
export {variable}=$attempt
exec >> {log} 2>&1
"""


def attempt() -> int:
  """Returns the number of this job's attempt, starting from 1."""
  return int(os.environ.get(_VARIABLE, 1))


def chained(
  request: jobs.Request,
  queue: jobs.Queue,
  restart: RestartOptions,
  number: int = 1,
) -> jobs.Request:
  """Returns the job of an attempt, which queues its own successor."""
  # Slurm does not run a job whose output it cannot open.
  own = '--output=/dev/null', f'--chdir={os.getcwd()}'
  request = request._replace(options=(*own, *request.options))
  prelude = _PRELUDE.format(
    attempt=number,
    tries_max=restart.tries_max,
    inherited='(SLURMD?|SRUN)_.*|CUDA_VISIBLE_DEVICES',
    first_s=round(min(restart.backoff_max_s, _DELAY_MAX_S)),
    most_s=_DELAY_MAX_S,
    sbatch=shlex.join(queue.command(request)),
    variable=_VARIABLE,
    log=shlex.quote(str(queue.folder / f'{request.role}.log')),
  )
  interpreter, _, body = request.script.partition('\n')
  return request._replace(script=f'{interpreter}\n{prelude}{body}')
