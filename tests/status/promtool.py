"""Evaluates the shipped alert rules with Prometheus's promtool."""

import json
import pathlib
import shutil
import subprocess

import pytest

import diloco_jax

RULES = pathlib.Path(*diloco_jax.__path__, 'status/alerts.yml')
needed = pytest.mark.skipif(
  not shutil.which('promtool'), reason='It needs promtool.'
)


def check(series, firing, folder):
  """Asserts which alerts fire in each given minute, for one sample a minute."""
  case = {
    'interval': '1m',
    'input_series': [{'series': k, 'values': x} for k, x in series.items()],
    'promql_expr_test': [
      {
        'expr': 'count by (alertname) (ALERTS{alertstate="firing"})',
        'eval_time': f'{minute}m',
        'exp_samples': [
          {'labels': f'{{alertname="{x}"}}', 'value': 1} for x in names
        ],
      }
      for minute, names in firing.items()
    ],
  }
  path = folder / 'test.yml'
  path.write_text(json.dumps({'rule_files': [str(RULES)], 'tests': [case]}))
  command = ['promtool', 'test', 'rules', path]
  done = subprocess.run(command, capture_output=True, text=True, check=False)
  assert done.returncode == 0, done.stdout + done.stderr
