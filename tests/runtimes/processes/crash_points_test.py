"""SIGKILL around actions of real processes; see experiments/chaos."""

import json
import pathlib
import sys

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax.host.loop import AFTER
from diloco_jax.host.loop import BEFORE
from diloco_jax.protocol import actions as a

STUDY = pathlib.Path(__file__).parents[3] / 'experiments' / 'chaos'
sys.path.insert(0, str(STUDY))

import crash_points  # noqa: E402

# Only where the syncer has no task.
WITHOUT_TASK = ('GiveSeeds', 'TakeSeeds')
EXTENDED = (
  f'syncer/{BEFORE}:Restore:1',  # It first dies after a merge.
  f'syncer/{AFTER}:Merge:1', f'island_1/{AFTER}:TakeDonation:1',
  f'syncer/{BEFORE}:Merge:1', f'syncer/{BEFORE}:WriteTape:9',
  f'syncer/{AFTER}:SaveSnapshot:1', f'syncer/{AFTER}:TakeAnchor:1',
  f'island_1/{BEFORE}:Encode:9', f'island_1/{BEFORE}:Begin:1',
  f'island_1/{BEFORE}:GiveAnchor:1',
)  # fmt: skip


def recorded():
  """The newest row of every point of the study."""
  rows = (STUDY / 'crash_points.jsonl').read_text('utf-8').splitlines()
  return {x['point']: x for x in map(json.loads, rows)}


class CrashPointsTest(parameterized.TestCase):
  def test_every_action_has_its_points(self):
    names = {x.__name__ for x in a.Action.__args__}
    emitted = set().union(*crash_points.EMITTED.values(), WITHOUT_TASK)
    self.assertEqual(names, {x.partition('.')[0] for x in emitted})
    cases = {x.name for x in crash_points.cases()}
    count = sum(map(len, crash_points.EMITTED.values()))
    self.assertLen(cases, 2 * (count + len(crash_points.AGAIN)))
    self.assertContainsSubset(recorded().keys(), cases)

  def test_every_recorded_point_is_fine(self):
    bad = [name for name, row in recorded().items() if not row['good']]
    self.assertEqual(bad, [])


@pytest.mark.extended
@pytest.mark.parametrize('name', EXTENDED)
def test_a_run_survives_a_crash_at(name, tmp_path):
  (case,) = [x for x in crash_points.cases() if x.name == name]
  row = crash_points.run(tmp_path / 'run', case)
  assert crash_points.is_good(row, case), row


if __name__ == '__main__':
  absltest.main()
