"""Verbs that are not for a new run."""

from collections.abc import Callable, Container, Iterable, Sequence
import math
import os
import pathlib

from diloco_jax import config as config_lib
from diloco_jax.cli import parser
from diloco_jax.config import validation
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError


def parse_flags(
  words: Sequence[str],
  known: Container[str],
  required: Sequence[str],
  keys: Iterable[str] | None = None,
  home: str = validation.HOME,
  *,
  settings: bool = True,
) -> tuple[dict[str, str], list[tuple[str, str]]]:
  """Flags of a verb that is not for a new run.

  Args:
    words: after the verb.
    known: names of its flags.
    required: those that must be there.
    keys: settings that --config.KEY=VALUE may have; None: those of a run.
    home: the file that declares these.
    settings: whether the verb takes any.

  Returns:
    The flags by name, and the settings given as --config.KEY=VALUE.

  Raises:
    UserError: a line for every unknown, empty or missing flag.
  """
  found: dict[str, str] = {}
  given: list[tuple[str, str]] = []
  problems = []
  if keys is None:
    keys = config_lib.leaf_types(config_lib.default_config())
  for word in parser.split_words(words, ()):
    path = word.name.removeprefix('config.')
    if word.value is None or not word.value:
      problems.append(Problem(word.text, 'no value', '--NAME=VALUE', ''))
    elif path != word.name and not settings:
      problems.append(Problem(f'--{word.name}', 'a setting', 'none here', ''))
    elif path != word.name and path in keys:
      given.append((path, word.value))
    elif path != word.name:
      problems.append(
        validation.unknown_key(f'--{word.name}', path, keys, home)
      )
    elif word.name in known:
      found[word.name] = word.value
    else:
      problems.append(
        Problem(f'--{word.name}', 'an unknown flag', '', 'see --help')
      )
  for name in required:
    if name not in found:
      problems.append(Problem(f'--{name}', 'nothing', 'a value', 'see --help'))
  if problems:
    raise UserError(problems)
  return found, given


def island(words: Sequence[str]) -> int:
  """Join a run. Raises UserError with a line for every mistake."""
  flags, given = parse_flags(
    words,
    ('syncer', 'token_file', 'index', 'workdir', 'rank', 'coordinator'),
    ('syncer', 'token_file'),
  )
  address = flags['syncer']
  problems = _address_problems('--syncer', address)
  index = flags.get('index', '-1')
  if not index.removeprefix('-').isdecimal():
    problems.append(Problem('--index', index, 'a whole number', ''))
  rank = flags.get('rank', '0')
  if not rank.isdecimal():
    problems.append(Problem('--rank', rank, 'a number from 0 on', ''))
  if 'coordinator' in flags:
    problems += _address_problems('--coordinator', flags['coordinator'])
  if problems:
    raise UserError(problems)
  from diloco_jax import launch

  return launch.join(
    address,
    pathlib.Path(flags['token_file']),
    index=int(index),
    workdir=pathlib.Path(flags['workdir']) if 'workdir' in flags else None,
    given=given,
    rank=int(rank),
    coordinator=flags.get('coordinator', ''),
  )


def _address_problems(flag: str, address: str) -> list[Problem]:
  host, _, port = address.rpartition(':')
  if host and port.isdecimal() and 0 < int(port) < 65536:
    return []
  fix = 'as the syncer printed it' if flag == '--syncer' else ''
  return [Problem(flag, address, 'HOST:PORT', fix)]


def evaluator(words: Sequence[str]) -> int:
  """Measure a run. Raises UserError with a line for every mistake."""
  flags, given = parse_flags(
    words, ('syncer', 'token_file', 'workdir'), ('syncer', 'token_file')
  )
  problems = _address_problems('--syncer', flags['syncer'])
  if problems:
    raise UserError(problems)
  from diloco_jax import launch

  return launch.evaluate(
    flags['syncer'],
    pathlib.Path(flags['token_file']),
    workdir=pathlib.Path(flags['workdir']) if 'workdir' in flags else None,
    given=given,
  )


def report(words: Sequence[str]) -> int:
  """Write summary.json and report.html of a run folder again."""
  flags, _ = parse_flags(words, ('workdir',), ('workdir',), settings=False)
  from diloco_jax import launch

  return launch.report(pathlib.Path(flags['workdir']))


def status(words: Sequence[str]) -> int:
  """Serve the status page of a run folder until Ctrl-C."""
  flags, _ = parse_flags(
    words, ('workdir', 'port', 'address'), ('workdir',), settings=False
  )
  problems = []
  port = flags.get('port', '0')
  if not port.isdecimal() or int(port) > 65535:
    problems.append(Problem('--port', port, '0 (any free one) to 65535', ''))
  if problems:
    raise UserError(problems)
  from diloco_jax import launch

  workdir = pathlib.Path(flags['workdir'])
  return launch.show(workdir, flags.get('address', '127.0.0.1'), int(port))


def simulate(words: Sequence[str]) -> int:
  """The protocol under faults, in virtual time."""
  from diloco_jax.simulation import command
  from diloco_jax.simulation import scenario as scenario_lib

  names = ('seeds', 'mode', 'jobs', 'scenario')
  flags, _ = parse_flags(words, names, (), settings=False)
  problems = []
  if ('seeds' in flags) == ('scenario' in flags):
    got = 'both' if 'seeds' in flags else 'neither'
    problems.append(Problem('--seeds, --scenario', got, 'one of them', ''))
  mode = flags.get('mode', command.TIMING)
  if mode not in command.MODES:
    problems.append(Problem('--mode', mode, ' or '.join(command.MODES), ''))
  jobs = flags.get('jobs', str(os.cpu_count() or 1))
  if not jobs.isdecimal() or not int(jobs):
    problems.append(Problem('--jobs', jobs, 'a number of processes', ''))
  seeds = range(0)
  if 'seeds' in flags:
    begin, _, end = flags['seeds'].partition(':')
    if begin.isdecimal() and end.isdecimal() and int(begin) < int(end):
      seeds = range(int(begin), int(end))
    else:
      expected = 'A:B with A < B, for seeds A to B-1'
      problems.append(Problem('--seeds', flags['seeds'], expected, ''))
  scenario = None
  if 'scenario' in flags:
    try:
      text = pathlib.Path(flags['scenario']).read_text(encoding='utf-8')
      scenario = scenario_lib.from_json(text)
    except (OSError, ValueError, KeyError, TypeError, AssertionError) as e:
      where = f'--scenario={flags["scenario"]}'
      expected = 'a line that simulate has printed'
      problems.append(Problem(where, str(e), expected, ''))
  if problems:
    raise UserError(problems)
  if scenario is not None:
    return command.rerun(scenario)
  return command.simulate(seeds, mode, int(jobs))


def goodput(words: Sequence[str]) -> int:
  """What a fleet would do. Raises UserError with a line for every mistake."""
  from diloco_jax.config import fleet
  from diloco_jax.simulation.fleet import command

  optimize = '--optimize' in words
  flags, given = parse_flags(
    [word for word in words if word != '--optimize'],
    ('config', 'workdir'),
    (),
    fleet.template(),
    fleet.HOME,
  )
  config = fleet.default_config()
  if 'config' in flags:
    config, problems = parser.load(flags['config'])
    if problems:
      raise UserError(problems)
  request = fleet.resolve(config, given)
  workdir = pathlib.Path(flags.get('workdir', 'runs/goodput'))
  if workdir.exists() and not workdir.is_dir():
    raise UserError([Problem('--workdir', 'a file', 'a folder', '')])
  do = command.optimize if optimize else command.compare
  return do(request, workdir)


def replay(words: Sequence[str]) -> int:
  """Every tape of a run through its machine, and against the others."""
  from diloco_jax.simulation import replay as simulation_replay

  flags, _ = parse_flags(words, ('workdir',), ('workdir',), settings=False)
  workdir = pathlib.Path(flags['workdir'])
  return simulation_replay.main(workdir, _reproduce(workdir))


def _reproduce(workdir: pathlib.Path) -> Callable[[], int] | None:
  """Where a run has kept its arrays: does its merges again."""
  if not (workdir / 'tape' / 'payloads').is_dir():
    return None
  from diloco_jax.launch.commands import replay as replay_lib

  return lambda: replay_lib.reproduce(workdir)


def export(words: Sequence[str]) -> int:
  """Writes the model of a run in the Hugging Face format."""
  flags, _ = parse_flags(
    words, ('workdir', 'out', 'dtype'), ('workdir', 'out'), settings=False
  )
  from diloco_jax.launch.commands import export as export_lib

  out = _path(flags['out'])
  export_lib.export(_path(flags['workdir']), out, flags.get('dtype', 'float32'))
  print(f'exported to {out}')  # noqa: T201
  return 0


def evaluate(words: Sequence[str]) -> int:
  """Prints the held-out metrics of a run's model, one on each line."""
  flags, _ = parse_flags(
    words, ('workdir', 'data', 'tokens'), ('workdir',), settings=False
  )
  _check_numbers(flags, tokens=int)
  from diloco_jax.launch.commands import inference

  measured = inference.evaluate(
    _path(flags['workdir']),
    data=flags.get('data'),
    tokens=int(flags['tokens']) if 'tokens' in flags else None,
  )
  for name in ('loss', 'perplexity', 'accuracy'):
    if name in measured:
      print(f'{name}: {measured[name]:.4f}')  # noqa: T201
  print(f'tokens: {int(measured["tokens"])}')  # noqa: T201
  return 0


def sample(words: Sequence[str]) -> int:
  """Prints a prompt and the text with which a run's model continues it."""
  names = ('workdir', 'prompt', 'tokens', 'temperature', 'seed')
  flags, _ = parse_flags(words, names, names[:2], settings=False)
  _check_numbers(flags, tokens=int, temperature=float, seed=int)
  from diloco_jax.launch.commands import inference

  text = inference.sample(
    _path(flags['workdir']),
    flags['prompt'],
    tokens=int(flags.get('tokens', 100)),
    temperature=float(flags.get('temperature', 0.7)),
    seed=int(flags.get('seed', 0)),
  )
  print(text)  # noqa: T201
  return 0


def _path(text: str) -> pathlib.Path:
  """A shell does not expand the tilde in --NAME=~/PATH."""
  return pathlib.Path(os.path.expanduser(text))


def _check_numbers(flags: dict[str, str], **kinds: type[float]) -> None:
  """Raises UserError for each of these flags that is not a number >= 0."""
  problems = []
  for name, kind in kinds.items():
    try:
      value = kind(flags.get(name, '0'))
    except ValueError:
      value = math.nan
    if not 0 <= value < 2**31:
      noun = 'an integer' if kind is int else 'a number'
      expected = f'{noun} from 0 to {2**31 - 1}'
      problems.append(Problem(f'--{name}', flags[name], expected, ''))
  if problems:
    raise UserError(problems)


VERBS: dict[str, Callable[[Sequence[str]], int]] = {
  'island': island,
  'evaluator': evaluator,
  'report': report,
  'status': status,
  'replay': replay,
  'simulate': simulate,
  'goodput': goodput,
  'export': export,
  'evaluate': evaluate,
  'sample': sample,
}
