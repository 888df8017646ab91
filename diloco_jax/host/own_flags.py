"""Parses the command line of a `python -m` entry point with absl's flags."""

from collections.abc import Callable, Iterable, Sequence
import itertools
import re
import sys
import types

from absl import flags

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

# A flag's name, its default or else its type, and its help. A list may be repeated.
Declaration = tuple[str, object, str]

_DEFINE: dict[type, Callable[..., object]] = {
  bool: flags.DEFINE_bool,
  float: flags.DEFINE_float,
  int: flags.DEFINE_integer,
  list: flags.DEFINE_multi_string,
  str: flags.DEFINE_string,
}


def parse(
  declarations: Iterable[Declaration], words: Sequence[str] | None, usage: str
) -> types.SimpleNamespace:
  """Returns the flags, and each --config.KEY=VALUE in `settings`, or prints the help.

  Raises:
    UserError: A word is neither a valid flag nor a setting.
  """
  words = sys.argv[1:] if words is None else words
  values = flags.FlagValues()  # type: ignore[no-untyped-call]
  for name, default, text in declarations:
    kind = default if isinstance(default, type) else type(default)
    value = None if kind is default else default
    _DEFINE[kind](name, value, text, flag_values=values)
  if {'-h', '--help'} & set(words):
    sys.stdout.write(
      f'{usage}\n{values.get_help(include_special_flags=False)}\n'
    )
    sys.exit(0)
  for word, following in itertools.pairwise([*words, '--']):
    name = word.lstrip('-') if word.startswith('-') else ''
    # absl would take the next flag, such as --dry_run, for the missing value.
    if (
      name in values
      and not values[name].boolean
      and re.match(r'-\D', following)
    ):
      raise UserError([Problem(word, 'nothing', 'a value', '')])
    if name.startswith('undefok'):  # absl would then ignore mistyped flags.
      raise UserError([Problem(word, '', 'a flag of --help', '')])
  try:
    _, *settings = values(['', *words], known_only=True)
  except flags.Error as e:
    raise UserError([Problem(str(e), '', '', '')]) from e
  for word in settings:
    if not re.fullmatch(r'--config\.[\w.]+=.*', word, re.DOTALL):
      raise UserError([Problem(word, '', 'a flag, or --config.KEY=VALUE', '')])
  return types.SimpleNamespace(**values.flag_values_dict(), settings=settings)
