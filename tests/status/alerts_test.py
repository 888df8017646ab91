"""Checks the shipped alert rules with Prometheus's promtool."""

import json
import pathlib
import re
import shutil
import subprocess

import pytest

from diloco_jax import status
from diloco_jax.status import prometheus

RULES = pathlib.Path(status.__file__).with_name('alerts.yml')
# An hour of a healthy run, with one sample a minute.
HEALTHY = {
  'global_step': '0+10x60',
  'running': '1x60',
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
  'DilocoDiskLow': {'disk_free_bytes': '2e10x60'},
}
FINISHED = {
  k: x for case in CASES.values() if len(case) == 1 for k, x in case.items()
} | {
  'running': '0x60',
  'loss_spikes_total': '2x60',
}


def test_the_rules_use_only_exported_metrics():
  exported = set(
    re.findall(
      r"Metric\(\s*'(\w+)'", pathlib.Path(prometheus.__file__).read_text()
    )
  )
  used = set(re.findall(r'diloco_(\w+)', RULES.read_text())) - {'jax'}
  assert used == {x.partition('{')[0] for x in HEALTHY} <= exported


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.skipif(not shutil.which('promtool'), reason='It needs promtool.')
@pytest.mark.parametrize(('alert', 'series'), [*CASES.items(), ('', FINISHED)])
def test_exactly_the_right_alert_fires(alert, series, tmp_path):
  labels = f'ALERTS{{alertname="{alert}", alertstate="firing"}}'
  case = {
    'interval': '1m',
    'input_series': [
      {'series': f'diloco_{k}', 'values': x}
      for k, x in (HEALTHY | series).items()
    ],
    'promql_expr_test': [
      {
        'expr': 'ALERTS{alertstate="firing"}',
        'eval_time': '60m',
        'exp_samples': [{'labels': labels, 'value': 1}] if alert else [],
      }
    ],
  }
  path = tmp_path / 'test.yml'
  path.write_text(json.dumps({'rule_files': [str(RULES)], 'tests': [case]}))
  done = subprocess.run(
    ['promtool', 'test', 'rules', path],
    capture_output=True,
    text=True,
    check=False,
  )
  assert done.returncode == 0, done.stdout + done.stderr
