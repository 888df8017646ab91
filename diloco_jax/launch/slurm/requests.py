"""What the jobs of a run ask of Slurm, and the scripts that they run."""

from collections.abc import Sequence
import dataclasses
import math
import pathlib
import re
import shlex
import sys

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import credentials
from diloco_jax.launch.slurm import jobs
from diloco_jax.training import topologies

SYNCER = 'syncer'
CPUS_PER_GPU = 4
WARNING_S = 120  # Time to write a checkpoint before the time limit.
_TIME = re.compile(r'(?:([0-9]+)-)?([0-9]+(?::[0-9]+){0,2})')
# The launcher depends on its own values of these options.
_OWN = re.compile(
  r'-[JodaNnDW].*|--(job-name|output|error|open-mode|dependency|array|wrap|wait'
  r'|nodes|ntasks|ntasks-per-node|requeue|chdir|test-only)(=.*)?'
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options:
  """The flags of `diloco-jax slurm`."""

  partition: str = ''
  gpus: str = ''  # On each node, as N or TYPE:N.
  nodes: int = 0  # Of each island.
  time: str = ''
  sbatch: str = ''
  island_sbatch: str = ''
  syncer_sbatch: str = ''

  @property
  def gpu_count(self) -> int:
    return int(self.gpus.rpartition(':')[2] or 0)


def seconds(time: str) -> int:
  """Converts one of Slurm's six time formats. Raises ValueError."""
  match = _TIME.fullmatch(time)
  if match is None:
    raise ValueError(time)
  parts = [int(x) for x in match[2].split(':')]
  units = (3600, 60, 1) if match[1] or len(parts) == 3 else (60, 1)
  within_day = sum(x * y for x, y in zip(parts, units, strict=False))
  return int(match[1] or 0) * 86_400 + within_day


def _words(flag: str, text: str) -> list[str]:
  try:
    words = shlex.split(text)
  except ValueError as e:
    raise UserError([Problem(flag, text, 'options of sbatch', str(e))]) from e
  if own := [x for x in words if _OWN.fullmatch(x)]:
    fix = 'the launcher sets it; use --nodes for the nodes of an island'
    raise UserError([Problem(flag, own[0], 'another option', fix)])
  return words


def values_of(words: Sequence[str], short: str, long: str) -> list[str]:
  """Returns the values of an option of sbatch, in any of its four spellings."""
  pattern = rf'(?:^|\n)(?:-{short}\n?|--{long}[=\n])(.*)'
  return re.findall(pattern, '\n'.join(words))


def cluster(options: Options) -> str:
  """Returns the one cluster that the flags name, if any. Raises UserError."""
  names = {
    name
    for flag in ('sbatch', 'island_sbatch', 'syncer_sbatch')
    for x in values_of(
      _words(f'--{flag}', getattr(options, flag)), 'M', 'clusters?'
    )
    for name in x.split(',')
  }
  if len(names) > 1 or 'all' in names:
    got, expected = ', '.join(sorted(names)), 'one cluster for all jobs'
    raise UserError([Problem('--clusters', got, expected, '')])
  return ''.join(names)


def completed(options: Options, run: RunConfig) -> Options:
  """Takes the GPUs and nodes that the flags leave open from the config.

  Raises:
    UserError: A flag is malformed, or a setting cannot be followed on Slurm.
  """
  problems = [
    Problem(name, got, 'the default on Slurm', why)
    for name, got, default, why in (
      (
        'launch.runtime',
        run.launch.runtime,
        'processes',
        'set it to processes',
      ),
      ('launch.address', run.launch.address, '127.0.0.1', "it is the node's"),
      ('chaos', run.chaos, '', 'cancel a job with scancel instead'),
    )
    if got != default
  ]
  if not re.fullmatch(r'(([\w.-]+:)?[0-9]{1,3})?', options.gpus):
    problems.append(Problem('--gpus', options.gpus, 'N or TYPE:N', ''))
  if options.time and not _TIME.fullmatch(options.time):
    expected = 'MINUTES, HOURS:MINUTES:SECONDS or DAYS-HOURS'
    problems.append(Problem('--time', options.time, expected, ''))
  if options.nodes and run.mesh.processes not in (1, options.nodes):
    got = f'{options.nodes}, with mesh.processes={run.mesh.processes}'
    problems.append(Problem('--nodes', got, 'one process on each node', ''))
  if 'mesh.processes' in run.launch.unequal:
    expected = 'islands with equally many nodes'
    problems.append(Problem('launch.unequal', run.launch.unequal, expected, ''))
  if problems:
    raise UserError(problems)
  gpus, nodes = options.gpus, options.nodes or run.mesh.processes
  if run.mesh.topology and not topologies.tpu(run.mesh.topology):
    named = topologies.find(run.mesh.topology)
    nodes = options.nodes or max(nodes, named.hosts)
    gpus = gpus or str(max(1, named.chips // nodes))
  return dataclasses.replace(options, gpus=gpus, nodes=nodes)


def _options(
  options: Options, own: Sequence[str], flag: str, memory_gib: int, to: str
) -> tuple[str, ...]:
  """Returns the options of one job; the user's come last, and so they count."""
  given = _words('--sbatch', options.sbatch)
  given += _words(f'--{flag}', getattr(options, flag))
  # Slurm may send the warning up to a minute early.
  limit_s = seconds(options.time or '0') or math.inf
  words = [*own, f'--signal={to}TERM@{int(min(WARNING_S, limit_s / 6))}']
  if not any(x.startswith('--mem') for x in given):
    words.append(f'--mem={memory_gib}G')
  if any(x.startswith('--cpus-per-gpu') for x in given):
    words = [x for x in words if not x.startswith('--cpus-per-task')]
  if any(x.startswith(('--gpus', '-G')) for x in given):
    words = [x for x in words if not x.startswith('--gres')]
  if options.partition:
    words.append(f'--partition={options.partition}')
  if options.time:
    words.append(f'--time={options.time}')
  return (*words, *_exporting(given))


def _exporting(given: Sequence[str]) -> list[str]:
  """Adds the variables of --env to those that the options pass to a job."""
  names = list(credentials.forward())
  if not names:
    return list(given)
  words, exported = [], 'ALL'  # A site may have another default.
  rest = iter(given)
  for word in rest:
    flag, equals, value = word.partition('=')
    if flag == '--export':
      exported = value if equals else next(rest, '')
    else:
      words.append(word)
  kept = [x for x in exported.split(',') if x not in ('', 'NONE', 'NIL')]
  return [*words, f'--export={",".join([*kept, *names])}']


def syncer(
  options: Options, memory_gib: int, words: Sequence[str], cpus: int
) -> jobs.Request:
  """Returns the job that runs the syncer, the evaluator and the supervisor."""
  own = (
    '--nodes=1', '--ntasks=1', f'--cpus-per-task={cpus}',
    '--dependency=singleton',
  )  # fmt: skip
  command = [sys.executable, '-m', 'diloco_jax', 'slurm', *words, '--supervise']
  script = (
    f'#!/bin/bash\nexport JAX_PLATFORMS=cpu\nexec {shlex.join(command)}\n'
  )
  found = _options(options, own, 'syncer_sbatch', memory_gib, 'B:')
  return jobs.Request(SYNCER, found, script)


def island(
  options: Options,
  memory_gib: int,
  queue: jobs.Queue,
  role: str,
  words: Sequence[str],
  log: pathlib.Path,
) -> jobs.Request:
  """Returns a job that runs `diloco_jax.launch.role` once on each node."""
  own = [
    f'--nodes={options.nodes}',
    '--ntasks-per-node=1',
    f'--cpus-per-task={CPUS_PER_GPU * max(1, options.gpu_count)}',
  ]
  if options.gpu_count:
    own.append(f'--gres=gpu:{options.gpus}')
  task = shlex.join([sys.executable, '-m', 'diloco_jax.launch.role', *words])
  lines = [
    '#!/bin/bash',
    'trap : TERM  # The script must live to record the exit code.',
    'export SLURM_EXPORT_ENV=ALL',
    '[ -z "$SLURM_CPUS_PER_TASK" ] ||',
    '  export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK',
    'unset SLURM_CLUSTERS',
    f'export JAX_PLATFORMS={"cuda,cpu" if options.gpu_count else "cpu"}',
    'if [ -n "$SLURM_JOB_GPUS" ]; then JAX_PLATFORMS=cuda,cpu; fi',
  ]
  if options.nodes > 1:  # Without a coordinator, JAX takes one GPU per task.
    lines += [
      'host=$(sinfo -ahN -n "$SLURMD_NODENAME" -o %o | head -n 1)',
      'export COORDINATOR=${host:-$(hostname)}:$((20000 + SLURM_JOB_ID % 10000))',
    ]
    task += ' --rank=$SLURM_PROCID --coordinator=$COORDINATOR'
  step = (
    'srun', '--kill-on-bad-exit', f'--output={jobs.literal(log)}',
    '--open-mode=append', 'bash', '-c', f'exec {task}',
  )  # fmt: skip
  exit_file = shlex.quote(str(queue.folder)) + '/$SLURM_JOB_ID.exit'
  lines += [
    shlex.join(step),
    'code=$?',
    f'echo $code > {exit_file}',
    'exit $code',
  ]
  found = _options(options, own, 'island_sbatch', memory_gib, '')
  return jobs.Request(role, found, '\n'.join(lines) + '\n')
