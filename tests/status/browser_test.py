"""The page in a real browser, after a real run."""

import json
import os
import pathlib
import re
import subprocess
import sys

from absl.testing import absltest
import pytest

from diloco_jax.status import dashboard
from diloco_jax.status import server
from experiments.status import browser

ROOT = pathlib.Path(__file__).parents[2]
FIGURE = re.compile(r'<span data-figure="(\w+)">([^<]*)</span>')
SIX_DIGITS = 1e-5  # what the page shows of numbers that are not whole


@pytest.mark.slow
@pytest.mark.skipif(browser.find() is None, reason='no Chromium is installed')
class BrowserTest(absltest.TestCase):
  def test_numbers_on_the_page_are_those_of_the_summary(self):
    workdir = pathlib.Path(self.create_tempdir().full_path) / 'run'
    subprocess.run(
      [
        sys.executable, '-m', 'diloco_jax', 'train',
        '--config=experiments/configs/tiny.py', f'--workdir={workdir}',
        '--config.steps=12', '--config.data.path=diloco_jax/protocol',
      ],
      cwd=ROOT, env={**os.environ}, check=True, capture_output=True,
    )  # fmt: skip
    summary = json.loads((workdir / 'summary.json').read_text())
    serving = server.StatusServer(dashboard.Board(workdir))
    self.addCleanup(serving.close)
    page = browser.document(serving.url)
    shown = dict(FIGURE.findall(page))
    self.assertEqual(shown.pop('faults'), str(len(summary['faults'])))
    compared = shown.keys() & summary.keys()
    self.assertGreaterEqual(len(compared), 17)
    for name in compared:
      with self.subTest(name):
        text, value = shown[name], summary[name]
        if value is None:
          self.assertEqual(text, '–')
        elif isinstance(value, dict):
          parts = ', '.join(f'{key}: {x}' for key, x in value.items())
          self.assertEqual(text, parts or 'none')
        elif isinstance(value, float):
          delta = SIX_DIGITS * abs(value)
          self.assertAlmostEqual(float(text), value, delta=delta)
        else:
          self.assertEqual(text, str(value))


if __name__ == '__main__':
  absltest.main()
