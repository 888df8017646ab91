"""Trains on Cloud TPU VMs: `python -m diloco_jax.launch.tpu_vm --help`.

Each island is a slice, and the syncer has a machine without accelerators. Every
step is one shell line, and `--dry_run` prints them. Machines that exist are
reused, so the same command can be run again at any time.
"""

import collections
from collections.abc import Iterator, Sequence
import os
import pathlib
import subprocess
import sys
import tempfile
import types

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import credentials
from diloco_jax.launch.cloud import cleanup
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import job as job_lib
from diloco_jax.launch.cloud import options as options_lib
from diloco_jax.launch.cloud import preflight
from diloco_jax.launch.cloud import services
from diloco_jax.launch.cloud import slices
from diloco_jax.launch.cloud import supervisor
from diloco_jax.launch.cloud.commands import BUILD
from diloco_jax.launch.cloud.commands import Commands
from diloco_jax.launch.cloud.failures import say

_DIGEST = 'DIGEST'  # Stands for a digest of files that do not exist yet.
_ERROR_LINES = 20  # Of a failed command, from which its cause is judged.


def launch(options: types.SimpleNamespace, shell: gcloud.Shell) -> None:
  """Starts the run, and replaces what is lost until the run is complete.

  Args:
    options: The result of `options.parse`.
    shell: Runs a line, like `run_line`. Several threads call it at once.

  Raises:
    UserError: The run cannot start, or has failed.
  """
  job = job_lib.make(options, measure=True)
  for warning in job.warnings:
    say(f'warning: {warning}')
  options = job.options
  credentials.check(options.env)
  if problems := job.problems or [
    *credentials.refused_by_hub(job.values, options.env)
  ]:
    raise UserError(problems)
  project = gcloud.Project(options, shell)
  if options_lib.needs_alpha(options):
    preflight.check_alpha(shell, options.project, project.zones[0])
  if text := preflight.check_addresses(
    project, options.slices, job.slice.hosts
  ):
    say(f'warning: {text}')
  commands = Commands(job)
  shell(BUILD)
  shell(commands.stage())
  try:
    for line in commands.write_secrets():
      shell(line)
    supervisor.Supervisor(commands, shell).run()
  finally:
    pathlib.Path(commands.secrets).unlink(missing_ok=True)
    say(
      f'To get the results:\n  {commands.fetch_results()}\n'
      "Machines are billed until you delete them. This includes the syncer's "
      f'disk:\n  {cleanup.command(options, "all")}'
    )


def script(options: types.SimpleNamespace) -> Iterator[str]:
  """Yields the steps of `launch` for the first zone, with comments."""
  job = job_lib.make(options)
  commands = Commands(job)
  notes = [f'Warning: {x}' for x in job.warnings]
  notes += [f'Error, so nothing would be created: {x}' for x in job.problems]
  yield from (f'# {line}' for note in notes for line in note.splitlines())
  yield '# The package, from the repository in this folder.'
  yield BUILD
  yield '# The syncer.'
  yield from _syncer_script(commands)
  if not job.options.noevaluator:
    yield '# The evaluator.'
    yield commands.start_evaluator()
  for index in range(options.slices):
    yield from _island_script(commands, index)
  yield '# The run is complete when this prints something.'
  code = services.state(services.UNIT, 'ExecMainStatus')
  yield commands.syncer.ssh(
    f'test {services.state(services.UNIT)}{code} != exited0 || echo complete'
  )
  yield '# The summary and the report.'
  yield commands.report()
  yield '# The launcher leaves the rest to you. To get the results:'
  yield commands.fetch_results()
  yield '# To delete the machines:'
  yield cleanup.command(options, 'all')


def _syncer_script(commands: Commands) -> Iterator[str]:
  """Finds or creates the syncer's machine, and starts the syncer."""
  yield commands.stage()
  yield from commands.write_secrets()
  find = commands.on_syncer('describe')
  yield f'{find} > /dev/null 2>&1 || {commands.create_syncer()}'
  yield from commands.install_syncer(_DIGEST)
  yield commands.start_syncer()
  yield commands.syncer.ssh(
    f'until {services.listens(commands.job.options.port)}; do '
    f'case {services.state(services.UNIT)} in running) sleep 1;; exited) exit 0;; '
    f'*) {services.log(services.UNIT)}; exit 2;; esac; done'
  )
  yield from commands.fetch_for_islands()


def _island_script(commands: Commands, index: int) -> Iterator[str]:
  """Checks a slice, and creates, installs and starts what it lacks."""
  options, host = commands.job.options, commands.slice(index, commands.zones[0])
  every = f'every {options.look_every_s:g} s'
  yield f'# Island {index}, in parallel with the others and {every}.'
  flags = f'--filter=name~(^|/){host.name}$', '--format=value(state)'
  yield gcloud.command(host.project, host.zone, f'{gcloud.NODE} list', *flags)
  yield f'# If its slice is {", ".join(slices.GONE)}:'
  kind = gcloud.REQUEST if options.queued else gcloud.NODE
  yield gcloud.Project(options, run_line).deletion(kind, host.zone, host.name)
  yield '# If it has no slice:'
  yield commands.create_slice(host)
  yield "# If its slice does not have the run's files:"
  yield from commands.install_slice(host, _DIGEST)
  yield '# If it is not running:'
  yield commands.start_island(host, index)


def run_line(line: str) -> str:
  """Runs one line, and returns what it prints. Raises UserError."""
  say(f'+ {line}')
  last: collections.deque[str] = collections.deque(maxlen=_ERROR_LINES)
  with tempfile.TemporaryFile('w+', errors='replace') as file:
    with subprocess.Popen(
      ['bash', '-c', line],
      stdin=subprocess.DEVNULL,
      stdout=file,
      stderr=subprocess.PIPE,
      text=True,
      errors='replace',
    ) as process:
      for text in process.stderr or ():
        say(text.rstrip())
        last.append(text.strip())
    file.seek(0)
    output = file.read()
  if process.returncode:
    where = line if len(line) < 80 else f'{line[:76]} ...'
    got = ' '.join([f'exit code {process.returncode}', *last])
    if output:
      say(output.rstrip())
    raise UserError([Problem(where, got, '', 'see its output above')])
  return output


def main(words: Sequence[str] | None = None) -> int:
  """Runs a command line, and returns the exit code."""
  try:
    options = options_lib.parse(words)
    if options.delete:
      cleanup.delete_run(options, run_line)
    elif options.dry_run:
      print('\n'.join(script(options)))  # noqa: T201
    else:
      launch(options, run_line)
      print('The run is complete.')  # noqa: T201
  except UserError as e:
    say(str(e))
    return e.EXIT_CODE
  except KeyboardInterrupt:
    say('The machines keep running. Rerun this command to supervise them.')
    return services.EXIT_STOPPED
  return 0


if __name__ == '__main__':
  os.environ['JAX_PLATFORMS'] = 'cpu'  # Planning needs no accelerator.
  sys.exit(main())
