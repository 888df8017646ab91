"""The stored runs of all releases have the summaries that version 0.5.0 gave.

`summaries.json` is what this file prints with that version on the path.
"""

import json

import pytest

from diloco_jax.telemetry import jsonl
from tests.compatibility import archives
from tests.telemetry import whole_runs

RELEASES = ('v0_1_0', 'f1fb748', 'c79ef4d', 'd643459', '6b95758', '25ae3249')


def summaries(release):
  root = archives.shared(release)
  runs = sorted(
    x.parent for x in root.rglob('config.json') if (x.parent / 'tape').is_dir()
  )
  return {
    str(x.relative_to(root)): jsonl.finite(
      whole_runs.summarize(x, strict=False)
    )
    for x in runs
  }


def rounded(value):
  return json.loads(
    json.dumps(value), parse_float=lambda x: float(f'{float(x):.9g}')
  )


@pytest.mark.integration
@pytest.mark.parametrize('release', RELEASES)
def test_every_value_is_the_same(release):
  expected = json.loads((archives.HERE / 'summaries.json').read_text())[release]
  found = rounded(summaries(release))
  assert expected and found.keys() == expected.keys()
  for run, values in expected.items():
    values['islands_live_in_rounds'] = values.pop(
      'islands_live'
    )  # Its name now.
    assert {k: found[run][k] for k in values} == values, run


if __name__ == '__main__':
  lines = (f'"{x}": {json.dumps(rounded(summaries(x)))}' for x in RELEASES)
  print('{', ',\n'.join(lines), '}', sep='\n')
