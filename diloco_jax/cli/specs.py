"""Declares each subcommand and its flags, for both parsing and --help."""

from collections.abc import Callable
import dataclasses
import os
import pathlib
from typing import TYPE_CHECKING

from absl import flags

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import credentials
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import parse_step
from diloco_jax.training import topologies

if TYPE_CHECKING:
  from diloco_jax.runtimes.virtual.engine.scenario import Scenario


@dataclasses.dataclass(frozen=True)
class Kind(flags.ArgumentParser[object]):
  """A type of flag value. `convert` raises ValueError for a bad one."""

  metavar: str
  expected: str
  convert: Callable[[str], object] = str
  allow_empty: bool = False

  def parse(self, argument: str) -> object:
    if argument == '' and not self.allow_empty:
      raise ValueError(argument)
    return self.convert(argument)

  def flag_type(self) -> str:
    return self.expected


def flag(
  name: str, kind: Kind, text: str = '', default: str | None = None
) -> flags.Flag[object]:
  """Returns a flag that takes a value; `text` is its help."""
  serializer = flags.ArgumentSerializer[object]()
  return flags.Flag(kind, serializer, name, default, text)


def _number(kind: type[float], low: float, high: int = 2**31 - 1) -> Kind:
  def convert(text: str) -> float:
    if not low <= kind(text) <= high:
      raise ValueError(text)
    return kind(text)

  metavar, noun = ('N', 'an integer') if kind is int else ('X', 'a number')
  return Kind(metavar, f'{noun} from {low} to {high}', convert)


def _choice(*names: str) -> Kind:
  return Kind(
    '|'.join(names), ' or '.join(names), flags.EnumParser(names).parse
  )


def _address(text: str) -> str:
  host, _, port = text.rpartition(':')
  if not (host and port.isdecimal() and 0 < int(port) < 65536):
    raise ValueError(text)
  return text


def _seeds(text: str) -> range:
  begin, end = map(int, text.split(':'))
  if not 0 <= begin < end:
    raise ValueError(text)
  return range(begin, end)


def _scenario(path: str) -> 'Scenario':
  from diloco_jax.runtimes.virtual.engine import scenario

  try:
    return scenario.from_json(pathlib.Path(path).read_text(encoding='utf-8'))
  except (OSError, ValueError, KeyError, TypeError, AssertionError) as e:
    expected = 'a scenario that simulate has printed'
    problem = Problem(f'--scenario={path}', str(e), expected, '')
    raise UserError([problem]) from e


def _expand(text: str) -> pathlib.Path:
  """A shell does not expand the tilde in --NAME=~/PATH."""
  return pathlib.Path(os.path.expanduser(text))


def _local(text: str) -> pathlib.Path:
  if locations.is_url(text):
    raise ValueError(text)
  return _expand(text)


def _or_url(convert: Callable[[str], pathlib.Path]) -> Callable[[str], object]:
  """A URL stays text, because `pathlib.Path` would drop one of its slashes."""
  return lambda text: text if locations.is_url(text) else convert(text)


TEXT = Kind('TEXT', '--NAME=VALUE')
_FILE = Kind('FILE', 'a file', _or_url(pathlib.Path))
_LOCAL_FILE = Kind('FILE', 'a local file', _local)
_DIR = Kind('DIR', 'a directory', _or_url(pathlib.Path))
_USER_DIR = Kind('DIR', 'a directory', _or_url(_expand))
_URL = ' It may be a gs:// or s3:// URL.'
_ADDRESS = Kind('HOST:PORT', 'HOST:PORT', _address)
_COUNT = _number(int, 0)
_OPTIONS = Kind('OPTIONS', 'options of sbatch')

_CONFIG = flag(
  'config', Kind('FILE|NAME', 'a Python file or the name of a built-in config'),
  'A Python file that defines get_config(), or the name of a built-in config.',
)  # fmt: skip
_ASYNC_MODE = flags.BooleanFlag(
  'async_mode', None,
  '--async_mode=false selects the synchronous preset diloco. Settings that the '
  'config makes for its own preset are then dropped.',
)  # fmt: skip
_NEW_RUN = (
  _CONFIG,
  flag(
    'workdir', _DIR, 'A new run directory, or that of a run to resume.' + _URL
  ),
  _ASYNC_MODE,
)
_ENV = flags.MultiFlag[object](  # type: ignore[no-untyped-call]
  Kind('NAME', 'the name of a variable'), flags.ArgumentSerializer[object](),
  'env', None,
  credentials.HELP,
)  # fmt: skip
_CONNECTION = (
  flag('invite', _LOCAL_FILE, 'A file from `diloco-jax invite`.'),
  flag(
    'syncer', _ADDRESS,
    'The address that the syncer printed. With several shards, list all their '
    'addresses in order, separated by commas. It is optional with --invite.',
  ),
  flag(
    'token_file', _FILE,
    'A copy of `token` from the run directory, or URL/token for a run in a '
    'bucket.',
  ),
)  # fmt: skip
_PROCESS = (
  flag(
    'rank',
    _COUNT,
    "This process's index within the island or the one program.",
    '0',
  ),
  flag('coordinator', _ADDRESS, 'A free port on the host of rank 0.'),
)
_JSON = flags.BooleanFlag(
  'json', False, 'Print one JSON object, and nothing else, on standard output.'
)
_DESIGN = (
  flags.MultiFlag[object](  # type: ignore[no-untyped-call]
    Kind('KEY=A,B', 'KEY=A,B'), flags.ArgumentSerializer[object](), 'grid',
    None, 'The values of one setting. Repeat it for more settings.'),
  flag('arms', Kind('FILE', 'a file', _local),
       'A Python file whose get_arms() returns the settings of each arm by '
       'its name.'),
  flag('seeds', Kind('A:B', 'A:B with 0 <= A < B', _seeds),
       "The seeds from A to B-1. The default is the config's seed."),
  flags.BooleanFlag(
    'baseline', True, 'Add data-parallel runs with as many tokens.'),
)  # fmt: skip
_RUN = flag('workdir', _DIR, 'The run directory.' + _URL)
_TOKENIZER = flag(
  'tokenizer',
  Kind('PATH', 'a tokenizer'),
  "The tokenizer of the run's token files, in any form of data.tokenizer, if "
  'the run has not named it.',
)
_STEP = flag(
  'step',
  Kind(
    'N|best',
    'a step or best',
    lambda x: x if isinstance(parse_step(x), str) else _COUNT.convert(x),
  ),
  'Use the model that checkpoint.keep_every kept at this global step, or the '
  'one with the lowest held-out loss. The default is the newest saved model.',
)
_SAVED_RUN = flag(
  'workdir',
  _USER_DIR,
  'A run that has saved a model or a checkpoint.' + _URL,
)
_IMPORT_PATHS = (
  'Your own task, inner optimizer or codec is imported only if you repeat its '
  'setting, as in --config.task=module:factory.'
)
_RUN_FAILED = (
  '1 if the run failed or missed a criterion of its fault plan, 130 after '
  'Ctrl-C (the run shuts down gracefully)'
)


@dataclasses.dataclass(frozen=True)
class Subcommand:
  """What a subcommand accepts, and its help."""

  summary: str
  flags: tuple[
    flags.Flag[object] | flags.BooleanFlag | flags.MultiFlag[object], ...
  ]
  required: tuple[str, ...] = ()  # 'a|b' requires exactly one of the two.
  settings: str = ''  # The help of --config.KEY=VALUE, if it is accepted.
  details: str = ''
  exit_codes: str = ''  # Other than 0 and 2.
  positional: str = ''  # Its positional arguments, as the usage shows them.


_NAMES_TASK = (
  "Repeats the run's `task`, which allows importing it from now on. Only a run "
  'with a task factory that you have not trained with needs that.'
)
SUBCOMMANDS = {
  'train': Subcommand(
    'Train a model on several islands.',
    (*_NEW_RUN, _ENV, *_PROCESS), ('config', 'workdir'),
    'Overrides a setting listed below.',
    'Each island is a separate JAX program, and a syncer merges fragments of '
    'their parameters. Islands may crash, stall and rejoin. The run directory '
    'receives the model, checkpoints, metrics, summary.json and report.html.',
    _RUN_FAILED,
  ),
  'slurm': Subcommand(
    'Train on a Slurm cluster, with one job for each island.',
    (
      _CONFIG,
      flag('workdir', Kind('DIR', 'a directory that all nodes share', _local),
           'A new run directory, or that of a run to resume. All nodes must '
           'see it under this path.'),
      _ASYNC_MODE,
      _ENV,
      flag('partition', Kind('NAME', 'a partition'), 'The partition.'),
      flag('gpus', Kind('[TYPE:]N', 'N or TYPE:N'),
           'GPUs on each node of an island. The default follows '
           'mesh.topology, and is otherwise 0.'),
      flag('nodes', _number(int, 1),
           'Nodes of each island. The default follows mesh.topology or '
           'mesh.processes.'),
      flag('time', Kind('TIME', 'a time limit'),
           'The time limit of each job, as for sbatch. The run continues in '
           'new jobs.'),
      flag('sbatch', _OPTIONS,
           "More options for all jobs, as in --sbatch='--account=lab -q low'."),
      flag('island_sbatch', _OPTIONS, "More options for the islands' jobs."),
      flag('syncer_sbatch', _OPTIONS,
           "More options for the syncer's job, such as a CPU partition."),
      flags.BooleanFlag('dry_run', False, 'Only print the jobs.'),
      flags.BooleanFlag(
        'cancel', False, 'Save the model and cancel all jobs of the run.'),
      flags.BooleanFlag(
        'supervise', False, "Used by the syncer's job; do not pass it."),
    ),
    ('config', 'workdir'), 'Overrides a setting; see train --help.',
    "It submits the syncer's job and returns. That job submits the islands, "
    'and submits them again after a time limit, a preemption or a crash. The '
    'same command lists the jobs, or resumes a run that has none.',
  ),
  'syncer': Subcommand(
    'Run only the syncer, for islands that are started separately.',
    (
      *_NEW_RUN,
      flag('advertise', _ADDRESS,
           'The address at which other machines reach this one. It turns on '
           'invitations, and is remembered when the run is resumed.'),
    ),
    ('config', 'workdir'), 'Overrides a setting listed below.',
    'To accept islands from other machines, pass --advertise and run `invite`.',
    _RUN_FAILED + ', 143 after SIGTERM (the islands wait for it to return)',
  ),
  'invite': Subcommand(
    'Invite a participant to a run, or list or revoke invitations.',
    (
      flag('workdir', Kind('DIR', 'the folder that the syncer printed', _local),
           'The run directory of a syncer with --advertise.'),
      flag('name', Kind('NAME', 'a name'), 'The participant to invite.'),
      flag('out', _LOCAL_FILE, 'Receives the invitation, which is a secret.'),
      flags.BooleanFlag(
        'share_data', False,
        "Let this participant read the run's token folders from the syncer."),
      flag('skypilot', _LOCAL_FILE,
           'Receives a SkyPilot managed job that joins as this participant. A '
           'wheel of this installation and its pins are written beside it.'),
      flags.BooleanFlag('list', False, 'List the invitations.'),
      flag('revoke', Kind('NAME', 'a name'), 'Disconnect this participant.'),
    ),
    ('workdir', 'name|list|revoke'),
    details='An invitation is for one island, and also admits evaluators.',
  ),
  'island': Subcommand(
    "Join a syncer's run as one island and train until it ends.",
    (
      *_CONNECTION,
      flag('index', Kind('N', 'an integer', int),
           'The island index; -1 takes any free one.', '-1'),
      flag('workdir', _DIR,
           "Receives the island's event log and metrics and, with --index, its "
           "checkpoints. It may be the syncer's gs:// or s3:// URL."),
      flag('wait_s', _number(float, 1),
           'Save and exit with 2 after this many seconds without contact with '
           'the syncer. By default, an invited island outlasts any outage.'),
      *_PROCESS,
    ),
    ('invite|token_file',),
    'Overrides a local setting: data.path, data.mixture, data.batch, mesh.* or '
    'launch.*. init_from names your copy of the base model. '
    "Other settings come from the syncer, and must match the run's if given. "
    + _IMPORT_PATHS,
    'An island of one process restarts after a crash. '
    'For an island of several processes, run the same command on each host '
    'with --config.mesh.processes=N. Outside Cloud TPU, also pass --rank and '
    '--coordinator. The processes stop and must be restarted together. Their '
    'traffic is not encrypted, so keep them on a private network. On SIGTERM, '
    'the island saves a checkpoint and leaves the run.',
    '3 if it diverged, 5 if another process of the island exited, 7 if it '
    'lost its syncer or must join again, 143 after a second SIGTERM',
  ),
  'evaluator': Subcommand(
    "Evaluate a syncer's global model on held-out data during a run.",
    (
      *_CONNECTION,
      flag('workdir', _DIR, 'Receives metrics/evaluator.jsonl.' + _URL),
    ),
    ('invite|token_file',),
    'Overrides a local setting: data.path or mesh.*. ' + _IMPORT_PATHS,
    'It evaluates periodically and at the end. Training never waits for it.',
    '7 if it lost its syncer',
  ),
  'tokenize': Subcommand(
    'Tokenize a corpus ahead of training.',
    (
      _CONFIG,
      flag('out', Kind('DIR', 'a local directory', _local),
           'Receives the token shards and their manifest.'),
      flag('show', _number(int, 1, 10_000),
           'Print this many training examples, with the supervised part '
           'between ⟦ and ⟧. --out is then optional.'),
      flags.BooleanFlag(
        'train_tokenizer', False,
        'First train a byte-level BPE tokenizer of model.vocab tokens on a '
        'sample of the text.'),
    ),
    ('config', 'out'), 'Overrides a setting; see train --help.',
    'It reads data.path or data.mixture with data.tokenizer. A run with '
    'data.path=DIR then needs neither of them. If it is interrupted, the same '
    'command resumes it.',
  ),
  'evaluate': Subcommand(
    "Evaluate a run's model on held-out data.",
    (
      _SAVED_RUN,
      _STEP,
      _TOKENIZER,
      flag('data', Kind('PATH', 'a path'),
           'Evaluate on this data instead, in any form of data.path.'),
      flag('field', TEXT,
           "The field that holds the text. The default is the run's."),
      flag('tokens', _COUNT,
           'Evaluate about this many tokens, or all with 0. The default is '
           "the run's metrics.final_eval_tokens."),
    ),
    ('workdir',),
    _NAMES_TASK,
    details='It prints the loss in nats, the accuracy, the number of tokens or '
    'images and, for a causal language model, the perplexity and the bits per '
    'byte. For a mixture, it '
    'also prints the loss of each source.',
  ),
  'sample': Subcommand(
    "Continue a prompt, or chat, with a run's language model.",
    (
      _SAVED_RUN,
      _STEP,
      _TOKENIZER,
      flag('prompt', TEXT, 'The text to continue, or with --chat a question.'),
      flags.BooleanFlag(
        'chat', False,
        'Answer --prompt with the chat template. Without a prompt, hold a '
        'conversation with the lines of standard input.'),
      flag('system', TEXT, 'The system prompt for --chat.'),
      flag('tokens', _COUNT,
           'Stop after this many tokens, or at an end-of-text token.', '100'),
      flag('temperature', _number(float, 0),
           'The sampling temperature; 0 decodes greedily.', '0.7'),
      flag('seed', _COUNT, 'The random seed.', '0'),
    ),
    ('workdir',),
    _NAMES_TASK,
  ),
  'export': Subcommand(
    "Write a run's language model in the Hugging Face format.",
    (
      _SAVED_RUN,
      _STEP,
      _TOKENIZER,
      flag('out', _USER_DIR, 'A new or empty directory.'),
      flag('dtype', _choice('float32', 'bfloat16', 'float16'),
           'The type of the stored weights.', 'float32'),
      flags.BooleanFlag(
        'adapter', False,
        "Write only the LoRA adapters, in PEFT's format, instead of merging "
        'them into the model.'),
    ),
    ('workdir', 'out'),
    _NAMES_TASK,
    details='It writes safetensors weights, config.json and the tokenizer, for '
    'AutoModelForCausalLM and AutoTokenizer. It needs the extra `hf`.',
  ),
  'plan': Subcommand(
    'Estimate the time, cost, memory and traffic of a run.',
    (
      _CONFIG,
      flag('topology', Kind('NAME', 'a topology', allow_empty=True),
           "Each island's devices: a TPU slice such as v6e-8 or v5e:4x4, or "
           'GPUs such as h100:8 or, on two hosts, h100:2x8. The GPUs are '
           f'{", ".join(topologies.GPUS)}, and any other by its memory and its '
           'bfloat16 peak, as in 48gb-362tflops:1. The default is '
           'mesh.topology, or this machine if that is empty.'),
      flag('link_mbps', _number(float, 0.001, 10**7),
           "The Mbit/s of an island's link, in its slower direction. The codecs "
           'and the period are fitted to it.'),
      flag('price', _number(float, 0.001, 10**6),
           'The price of one GPU or chip for one hour.'),
      flag('hours', _number(float, 0.001, 10**6),
           'The time that the run may take. With --config=pretrain, the largest '
           'size that finishes is planned.'),
      _ASYNC_MODE,
      _JSON,
      *_DESIGN,
    ),
    ('config',), 'Overrides a setting; see train --help.',
    'With the extra `cuda` or `tpu`, the real compiler compiles the training '
    'step, on any machine. With --topology, the mesh and the microbatches are '
    'fitted to it. With --grid, --arms, --seeds or --baseline, it '
    'plans all runs of that sweep instead, and scales nothing.',
    '1 if a run does not fit in the memory of a chip or a host, or its link',
  ),
  'benchmark': Subcommand(
    "Check and time a training step on this machine's devices.",
    (
      _CONFIG,
      _JSON,
      flag('time_limit_s', _number(float, 1),
           'The most seconds that the whole command takes.', '300'),
      *_PROCESS,
      flag('part', _choice('chosen', 'comparison', 'plain'),
           'Run only this part, in this process and without a time limit, and '
           'print its findings as JSON lines.'),
    ),
    ('config',), 'Overrides a setting; see train --help.',
    'It checks that the chosen attention kernel gives the loss and gradients '
    'of plain attention, and prints tokens per second, MFU and peak memory for '
    'both. It needs no corpus. A mesh and batch for another number of devices '
    'are scaled to this machine. On a slice of several hosts, run the same '
    'command on each with --config.mesh.processes=N. Outside Cloud TPU, also '
    'pass --rank and --coordinator.',
    '1 if the values disagree or a step fails, unless plain attention merely '
    'runs out of memory or time',
  ),
  'report': Subcommand(
    "Regenerate a run's summary.json and report.html.", (_RUN,), ('workdir',)
  ),
  'sweep': Subcommand(
    'Train a grid of runs in virtual time, beside data parallelism.',
    (
      _CONFIG,
      flag('workdir', _DIR,
           'Receives the runs, results.csv and sweep.html.' + _URL),
      *_DESIGN,
      flags.BooleanFlag(
        'retrain', False, 'Move the finished runs aside, and train them again.'),
      flag('jobs', _number(int, 1, 1024),
           'The number of runs at once, on CPUs.', '1'),
    ),
    ('config', 'workdir'), 'Overrides a setting of all runs; see train --help.',
    'Finished runs are skipped, and a run that fails does not stop the others.',
    '1 if a run failed',
  ),
  'tune': Subcommand(
    'Tune several methods in virtual time, and compare the winners.',
    (
      _CONFIG,
      flag('workdir', _DIR,
           'Receives the runs, the tables and the figures.' + _URL),
      flag('methods', Kind('A,B', 'A,B'), 'Methods, each of which is an arm.'),
      flag('arms', Kind('FILE', 'a file', _local),
           'A Python file with get_arms(), as for sweep.'),
      flag('scenarios', Kind('FILE', 'a file', _local),
           'A Python file whose get_scenarios() returns the settings of each '
           'scenario by its name.'),
      flags.BooleanFlag(
        'each_scenario', None,
        'Tune each scenario, as is the default. --noeach_scenario keeps the '
        'winners of the first.'),
      flag('trials', _number(int, 1, 10_000), 'The most trials of a search.', '16'),
      flag('seeds', Kind('A:B', 'A:B with 0 <= A < B', _seeds),
           'The winners are reported on the seeds from A to B-1.', '1:4'),
      flag('metric', Kind('KEY', 'a key of the summary'), 'The goal.', 'eval_loss'),
      flags.BooleanFlag(
        'maximize', None,
        'Higher values of it are better. A loss and an accuracy need no direction.'),
      flag('target', _number(float, -(10**9), 10**9),
           'The held-out loss whose time is reported.'),
      flags.BooleanFlag(
        'retrain', False, 'Move all runs in --workdir aside, and start again.'),
      flag('jobs', _number(int, 1, 1024), 'The number of runs at once.', '1'),
    ),
    ('config', 'workdir'), 'Overrides a setting of all runs; see train --help.',
    'The same command continues, and extends to more trials, arms or seeds.',
    '1 if an arm or a final run failed with an error',
  ),
  'compare': Subcommand(
    'Compare the settings, results and loss curves of runs.',
    (flag('out', Kind('FILE', 'a file', _or_url(_expand)),
          'The HTML page to write, outside the runs.', 'comparison.html'),),
    details='It prints the settings that differ and the results. The page adds '
    'plots of the loss against tokens and time. Runs may be unfinished.',
    positional='RUN...',
  ),
  'status': Subcommand(
    'Serve or print the status of a live or finished run.',
    (
      flag('workdir', _DIR, 'A local run directory.'),
      flag('port', _number(int, 0, 65535), 'The port; 0 picks a free one.', '0'),
      flag('address', Kind('HOST', 'a host'),
           "The address to listen on. Viewers need the run's token if other "
           'machines can reach it.', '127.0.0.1'),
      flags.BooleanFlag(
        'text', False,
        'Print the progress, the throughput and the time left, and exit.'),
    ),
    ('workdir',),
    details='train and syncer serve the same page while they run.',
    exit_codes='130 after Ctrl-C',
  ),
  'simulate': Subcommand(
    'Test the protocol in virtual time under random faults.',
    (
      flag('seeds', Kind('A:B', 'A:B with 0 <= A < B', _seeds),
           'Run seeds A to B-1. Each draws the islands, links and faults.'),
      flag('scenario', Kind('FILE', 'a file', _scenario),
           'Rerun the scenario that a failure printed.'),
      flag('mode', _choice('timing', 'numeric'),
           'timing is fast and uses no arrays; numeric runs real merges and '
           'codecs on a toy model.', 'timing'),
      flag('jobs', _number(int, 1),
           'The number of processes. The default is one per core.'),
    ),
    ('seeds|scenario',),
    exit_codes='127 after a crash, 128 after a stall, 129 if a check failed, 1 '
    'if 2000 or more seeds left a fault or outcome uncovered',
  ),
  'replay': Subcommand(
    "Replay a run's event logs and compare every action.",
    (_RUN,), ('workdir',),
    'Repeats an import path of the run, which allows importing it. Only '
    'recomputing merges from stored payloads needs your code.',
    exit_codes='1 if an action differs',
  ),
  'goodput': Subcommand(
    "Model each method's goodput on a large fleet of failing chips.",
    (
      flag('config', Kind('FILE|NAME', 'a Python file or fleet'),
           'The built-in config `fleet`, or a Python file whose get_config() '
           'starts from diloco_jax.config.fleet.default_config().'),
      flag('workdir', _DIR, 'Receives CSV files and plots.', 'runs/goodput'),
      flags.BooleanFlag(
        'optimize', False,
        'Find the cheapest islands, period, overlap, quorum and codec that '
        'reach search.goodput within search.gbit_s.'),
    ),
    settings='Overrides a setting listed below.',
    exit_codes='1 if --optimize finds no solution',
  ),
}  # fmt: skip
