"""Checks the shipped alert rules with Prometheus's promtool."""

import pathlib
import re

import pytest

from diloco_jax.status import prometheus
from tests.status import promtool

# An hour of a healthy run, with one sample a minute.
HEALTHY = {
  'global_step': '0+10x60',
  'running': '1x60',
  'outcome{run="a"}': '1x60',
  'loss_is_high': '0x60',
  'upload_age_seconds': '300x60',
  'loss_spikes_total': '2x60',
  'islands_configured': '2x60',
  'island_up{island="0"}': '1x60',
  'island_up{island="1"}': '1x20 0x5 1x35',
  'checkpoint_age_seconds': '0+60x60',
  'checkpoint_bytes': '8e9x60',
  'disk_free_bytes': '1e11x60',
}
CASES = {
  '': {},
  'DilocoStalled': {'global_step': '0+10x20 200x40'},
  'DilocoUnreachable': dict.fromkeys(HEALTHY, '1+0x20 stale')
  | {'disk_free_bytes': '1e11x20 stale'},
  'DilocoLossSpike': {'loss_spikes_total': '2x40 3x20'},
  'DilocoIslandsLost': {'island_up{island="1"}': '1x20 0x40'},
  'DilocoCheckpointOld': {'checkpoint_age_seconds': '5000+60x60'},
  'DilocoUploadsStale': {'upload_age_seconds': '0+60x60'},
  'DilocoDiskLow': {'disk_free_bytes': '2e10x60'},
}
FINISHED = {
  k: x for case in CASES.values() if len(case) == 1 for k, x in case.items()
} | {
  'running': '0x60',
  'outcome{run="a"}': '0x60',
  'loss_is_high': '1x60',
  'loss_spikes_total': '2x60',
}


def test_the_rules_use_only_exported_metrics():
  exported = set(
    re.findall(
      r"Metric\(\s*'(\w+)'", pathlib.Path(prometheus.__file__).read_text()
    )
  )
  used = set(re.findall(r'diloco_(\w+)', promtool.RULES.read_text())) - {'jax'}
  assert used == {x.partition('{')[0] for x in HEALTHY} <= exported


@pytest.mark.slow
@pytest.mark.untimed
@promtool.needed
class TestRules:
  @pytest.mark.parametrize(
    ('alert', 'series'),
    [
      *CASES.items(),
      ('', FINISHED),
      ('', {'global_step': '400+10x20 8+10x40'}),  # It has gone back.
      ('DilocoStalled', {'global_step': '_x60'}),  # Its start hangs.
      ('DilocoLossSpike', {'loss_is_high': '1x60'}),
    ],
  )
  def test_exactly_the_right_alert_fires(self, alert, series, tmp_path):
    series = {f'diloco_{k}': x for k, x in (HEALTHY | series).items()}
    promtool.check(series, {60: alert.split()}, tmp_path)

  @pytest.mark.parametrize(
    ('last', 'successor', 'alert'),
    [
      (0, '', ''),
      (2, '', ''),
      (1, '', 'DilocoUnreachable'),
      (3, '', 'DilocoUnreachable'),
      (4, '', 'DilocoFailed'),
      (1, 'run="a", instance="2"', ''),
      (4, 'run="b", instance="1"', ''),
      (4, 'run="b", instance="2"', 'DilocoFailed'),
    ],
  )
  def test_the_outcome_counts_for_days(self, last, successor, alert, tmp_path):
    series = {
      'up{instance="1"}': '1x5 0x3000',
      'diloco_outcome{run="a", instance="1"}': f'1x4 {last} stale',
    }
    if successor:
      series[f'diloco_outcome{{{successor}}}'] = '_x10 1x5 0 stale'
    promtool.check(series, dict.fromkeys((25, 3000), alert.split()), tmp_path)
