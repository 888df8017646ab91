"""Shell commands that install and run systemd services on a remote host."""

from collections.abc import Iterable, Sequence
import shlex
from typing import NamedTuple

from diloco_jax.errors import UserError
from diloco_jax.version import __version__

WHEEL = f'diloco_jax-{__version__}-py3-none-any.whl'
CONSTRAINTS = 'constraints.txt'
LOCK = 'requirements.lock'  # The version of every package, for all hosts.
SECRETS = 'secrets.env'  # The variables of --env, for systemd.
UV = '$HOME/.local/bin/uv'
UV_VERSION = '0.14.1'  # It also decides the patch version of Python.
PYTHON = '$HOME/env/bin/python'
UNIT = 'diloco_jax'
EVALUATOR_UNIT = 'diloco_jax_evaluator'
EXIT_STOPPED = 130  # Of a syncer that the user has stopped with SIGINT.
LOG_LINES = 30

_DIGEST = 'installed.digest'  # Identifies the files and settings of a host.
_MARK = 'diloco_jax_status'  # A login script may print other lines.
_PROPERTIES = (
  'Restart=on-failure',
  'RestartSec=5',
  f'RestartPreventExitStatus={UserError.EXIT_CODE} {EXIT_STOPPED}',
  'RemainAfterExit=yes',  # Otherwise systemd forgets that it has succeeded.
  'TimeoutStopSec=600',  # A large checkpoint takes minutes.
  'LimitMEMLOCK=infinity',  # libtpu cannot open the chips without it.
  'LimitNOFILE=1048576',
)
_LIST = r'\[[0-9, ]*\][,}]'
_STOPPED = ('dead', 'exited', 'failed')


class Status(NamedTuple):
  """The state of a service on one host."""

  state: str  # systemd's SubState; `dead` if it has not been started.
  restarts: int
  exit_code: int
  digest: str
  is_listening: bool  # This and the next fields are set only for the syncer.
  global_step: int | None
  is_ending: bool
  members: frozenset[int] | None = None  # The islands that hold a lease.

  @property
  def is_stopped(self) -> bool:
    """Whether it neither runs nor will be restarted by systemd."""
    return self.state in _STOPPED

  def agrees_with(self, other: 'Status') -> bool:
    mine = self.state, self.exit_code, self.digest
    return mine == (other.state, other.exit_code, other.digest)

  @property
  def has_succeeded(self) -> bool:
    return self.state == 'exited' and self.exit_code == 0


def _environment() -> str:
  return (
    f'curl -LsSf https://astral.sh/uv/{UV_VERSION}/install.sh | sh && '
    f'{UV} venv --allow-existing --python=3.14 env'
  )


def install(extra: str, packages: Sequence[str]) -> str:
  """Installs Python and the wheel with `extra`, such as '[text]', in `env`."""
  return f'{_environment()} && {_pip_install(extra, packages)}'


def lock_and_install(extra: str, every: str, packages: Sequence[str]) -> str:
  """Like `install`, but first pins the packages of the extras `every` in LOCK.

  uv keeps the versions that LOCK already has, if the requirements allow them.
  """
  wanted = shlex.join([f'./{WHEEL}{every}', *packages])
  return (
    f"{_environment()} && printf '%s\\n' {wanted} | {UV} pip compile - --quiet "
    f'--python={PYTHON} --constraint={CONSTRAINTS} --output-file={LOCK} '
    '--no-emit-package=diloco-jax --no-header --no-annotate && '
    + _pip_install(extra, packages)
  )


def _pip_install(extra: str, packages: Sequence[str]) -> str:
  return (
    f'{UV} pip install --python={PYTHON} --constraint={LOCK} '
    '--reinstall-package=diloco-jax -- '
    + shlex.join([f'./{WHEEL}{extra}', *packages])
  )


def record(digest: str) -> str:
  """Marks the installation as complete."""
  return f'echo {digest} > {_DIGEST}'


def uninstall(*units: str) -> str:
  """Stops the services, and marks the installation as incomplete."""
  return f'{stop(*units)}; rm -f {_DIGEST}'


def quote(words: Iterable[str]) -> str:
  """Quotes arguments for the shell and for systemd, which expands $NAME."""
  return shlex.join(x.replace('$', '$$') for x in words)


def start(words: str, unit: str = UNIT, flags: Sequence[str] = ()) -> str:
  """Starts a subcommand as a service, unless it is running.

  systemd restarts it if it fails, except after an error of the user, and sends
  it SIGTERM when the machine shuts down.

  Args:
    words: The subcommand and its flags, already quoted.
    unit: The name of the service.
    flags: More flags of systemd-run, already quoted.
  """
  run = [
    f'sudo systemd-run --unit={unit} --uid=$(id -u) --working-directory=$HOME',
    *(shlex.quote(f'--property={x}') for x in _PROPERTIES),
    '--setenv=PYTHONUNBUFFERED=1',
    *flags,
    f'{PYTHON} -m diloco_jax {words}',
  ]
  return (
    f'case {state(unit)} in {"|".join(_STOPPED)}) {stop(unit)}; '
    f'{" ".join(run)};; esac'
  )


def stop(*units: str) -> str:
  """Stops services and frees their names. It succeeds if there are none."""
  return '; '.join(
    f'sudo systemctl {verb} {unit} 2>/dev/null || true'
    for unit in units
    for verb in ('stop', 'reset-failed')
  )


def kill(unit: str) -> str:
  """Like `stop`, without waiting for a process that would ignore SIGTERM."""
  return f'sudo systemctl kill {unit} --signal=KILL || true; {stop(unit)}'


def state(unit: str, name: str = 'SubState') -> str:
  """Returns a shell expression for one property of a service."""
  return f'$(systemctl show {unit} --value --property={name})'


def listens(port: int) -> str:
  """Succeeds if a process on this host accepts connections at `port`."""
  return f'(: < /dev/tcp/127.0.0.1/{port}) 2>/dev/null'


def status(unit: str, port: int = 0, metrics: str = '') -> str:
  """Prints one line for `parse_status`.

  Args:
    unit: The name of the service.
    port: For a syncer, its port.
    metrics: For a syncer, the path of its metrics file.
  """
  words = [
    f'echo {_MARK}',
    f'$(systemctl show {unit} --property=SubState,NRestarts,ExecMainStatus)',
    f'digest=$(cat {_DIGEST} 2>/dev/null)',
  ]
  if port:
    words += [
      f'port=$({listens(port)} && echo up)',
      f'step={_newest(metrics, "global_step")}',
      f'ending={_newest(metrics, "ending")}',
      f'members={_newest(metrics, "members", _LIST, "0-9,")}',
    ]
  return ' '.join(words)


def _newest(
  metrics: str, field: str, value: str = '[0-9]+[,}]', kept: str = '0-9'
) -> str:
  """Returns a shell expression for the newest value of a metric."""
  return (
    f'$(tail -n 2 {shlex.quote(metrics)} 2>/dev/null | '
    f"""grep -Eo '"{field}": ?{value}' | tail -n 1 | tr -dc {kept})"""
  )


def _members(text: str) -> frozenset[int] | None:
  """Even an empty list leaves the comma that follows it."""
  return frozenset(map(int, filter(None, text.split(',')))) if text else None


def write_secrets(names: Sequence[str], path: str) -> str:
  """Writes variables to a private file, with no value in any command line."""
  escaped = """$(printenv "$name" | sed 's/[\\"`$]/\\\\&/g')"""
  return (
    f'rm -f {path} && (umask 077 && for name in {shlex.join(names)}; do '
    f"""printf '%s="%s"\\n' "$name" "{escaped}"; done > {path})"""
  )


def parse_status(output: str) -> list[Status]:
  """Returns the status lines in the output of one or several hosts."""
  found = []
  for line in output.splitlines():
    words = line.partition(_MARK)[2].split()
    fields = dict(x.partition('=')[::2] for x in words)
    if 'SubState' in fields:
      found.append(
        Status(
          state=fields['SubState'],
          restarts=int(fields.get('NRestarts') or 0),
          exit_code=int(fields.get('ExecMainStatus') or 0),
          digest=fields.get('digest', ''),
          is_listening=fields.get('port') == 'up',
          global_step=int(fields['step']) if fields.get('step') else None,
          is_ending=fields.get('ending') == '1',
          members=_members(fields.get('members', '')),
        )
      )
  return found


def log(unit: str) -> str:
  """Prints the end of a service's log."""
  return f'sudo journalctl --unit={unit} --lines={LOG_LINES} --no-pager'
