"""Generates --help from the declarations in `specs`."""

import functools
import textwrap

from absl import flags

from diloco_jax.cli.specs import SUBCOMMANDS
from diloco_jax.config import builtin
from diloco_jax.config import reference

PROGRAM = 'diloco-jax'
_OVERVIEW = """\
Train one model on islands of accelerators that may fail, stall, differ in speed
or be far apart, with Decoupled DiLoCo and related methods in JAX.

Usage: diloco-jax SUBCOMMAND [FLAGS], or python -m diloco_jax SUBCOMMAND [FLAGS]

Example:
  diloco-jax train --config=quickstart --workdir=runs/quickstart

Use --config=FILE for your own config, SUBCOMMAND --help for the flags, and
--version for the version."""
_GROUPS = {
  'Prepare': ('tokenize', 'plan', 'benchmark'),
  'Train': ('train', 'slurm', 'sweep', 'tune'),
  'Train across machines': ('syncer', 'invite', 'island', 'evaluator'),
  'Inspect runs': ('status', 'report', 'compare'),
  'Use a model': ('evaluate', 'sample', 'export'),
  'Study the protocol': ('simulate', 'replay', 'goodput'),
}
_FLEET_SETTINGS = """\
Common settings and their defaults (diloco_jax/config/fleet.py has all):
  fleet.chips=1200000           The number of chips.
  fleet.islands=8               The number of equal islands.
  fleet.chip_mtbi_s=31536000    A chip's mean time between interruptions.
  fleet.slice_chips=256         Chips that fail and return together.
  fleet.reconfigure_s=18        An elastic island's pause at each change.
  fleet.restart_s=77            The outage of an island that is not elastic.
  job.parameters=1e10           The model size.
  job.step_s=1                  The duration of an inner step.
  method.name=decoupled_diloco  Or data_parallel, data_parallel_elastic, diloco
                                or streaming_diloco. It sets the defaults of
                                method.period, method.quorum and method.codec.
  link.gbit_s=0                 Each island's bandwidth; 0 is unlimited.
  link.latency_s=0              The one-way latency.
  link.cut_s=0                  The length of one island's network partition.
  extra.share=0                 Extra chips for part of the run, as a fraction.
  horizon_days=3                The simulated time for each seed.
  seeds=3                       The number of seeds.
  search.goodput=0.85           The goodput that --optimize must reach.
  search.gbit_s=10              The bandwidth that --optimize may use."""


_wrap = functools.partial(textwrap.fill, width=80, break_on_hyphens=False)


def _table(title: str, rows: list[tuple[str, str]]) -> str:
  width = max(len(left) for left, _ in rows) + 4
  lines = [
    _wrap(
      b, initial_indent=f'  {a}'.ljust(width), subsequent_indent=' ' * width
    )
    for a, b in rows
  ]
  return '\n'.join([title, *lines])


def _spell(flag: flags.Flag) -> str:
  value = '' if flag.boolean else f'={flag.parser.metavar}'
  return f'--{flag.name}{value}'


def _describe(flag: flags.Flag) -> str:
  default = flag.default_unparsed
  own = flag.help.partition(';\n')[0]  # absl adds a note to a repeatable flag.
  return f'{own} The default is {default}.' if default else own


def text(name: str = '', *, full: bool = False) -> str:
  """Returns the help of a subcommand, or the overview for any other name."""
  if name not in SUBCOMMANDS:
    width = max(map(len, SUBCOMMANDS))
    groups = (
      _table(title, [(x.ljust(width), SUBCOMMANDS[x].summary) for x in names])
      for title, names in _GROUPS.items()
    )
    return '\n\n'.join([_OVERVIEW, 'Subcommands:', *groups]) + '\n'
  command = SUBCOMMANDS[name]
  spelled = {flag.name: _spell(flag) for flag in command.flags}
  required = [
    ' | '.join(spelled[x] for x in group.split('|'))
    for group in command.required
  ]
  required += filter(None, [command.positional])
  rows = [(_spell(flag), _describe(flag)) for flag in command.flags]
  if command.settings:
    rows.append(('--config.KEY=VALUE', command.settings))
  codes = ['0 on success', '2 for invalid input', command.exit_codes]
  parts = [
    _wrap(f'{command.summary} {command.details}'),
    ' '.join(['Usage:', PROGRAM, name, *required, '[FLAGS]']),
    _table('Flags:', rows),
    _wrap(f'The exit code is {", ".join(filter(None, codes))}.'),
  ]
  if 'config' in command.required:
    names = ', '.join(x for x in builtin.FILES if x != 'fleet')
    parts.append(_wrap(f'Built-in configs: {names}.'))
  if name in ('train', 'syncer'):
    parts.append(reference.help_text() if full else reference.main_help_text())
  if name == 'goodput':
    parts.append(_FLEET_SETTINGS)
  return '\n\n'.join(parts) + '\n'
