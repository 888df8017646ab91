"""Finds the variants of long tests that `long_variants.toml` leaves out of CI."""

import collections
import pathlib
import re
import tomllib

IN_CI = tomllib.loads(pathlib.Path(__file__).with_suffix('.toml').read_text())


def variants(items):
  """Returns the collected variants of each listed test, by its file and name."""
  found = collections.defaultdict(list)
  for item in items:
    file = item.nodeid.partition('::')[0].removeprefix('tests/')
    own = item.name.removeprefix('test_').partition('[')[0]
    # absl numbers the variants of a test, and pytest puts them in brackets.
    for name in dict.fromkeys([own, re.sub(r'\d+$', '', own)]):
      if name in IN_CI.get(file, ()) and not item.get_closest_marker(
        'extended'
      ):
        found[file, name].append(item)
  return found


def left_out(items):
  """Yields the collected tests that CI does not run."""
  for (file, name), own in variants(items).items():
    kept = IN_CI[file][name]
    yield from own[:kept] if kept < 0 else own[kept:]
