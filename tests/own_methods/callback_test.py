"""A callback sees every merge and evaluation, and changes nothing."""

import threading
from unittest import mock

import numpy as np
import pytest

from diloco_jax.errors import UserError
from diloco_jax.roles import syncer
from diloco_jax.runs.method import callbacks
from tests.own_methods import parts

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
  ('runtime', 'eval_on'),
  [
    ('virtual', 'auto'),
    ('one_program', 'auto'),
    ('threads', 'auto'),
    ('threads', 'island'),
  ],
)
def test_it_sees_what_was_merged_and_evaluated(runtime, eval_on, tmp_path):
  settings = {
    'sync.upload': 'int8',
    'sync.fragments': 4,
    'metrics.eval_on': eval_on,
    'metrics.tensorboard': True,
  }
  seen = parts.Vandal()
  result = parts.run(runtime, settings, tmp_path, callback=seen)
  parts.assert_close(result.params, parts.run(runtime, settings).params, 0)
  parts.assert_close(seen.models[24], result.params, 0)
  assert len(seen.merges) == result.summary['merges']
  assert [x.step for x in seen.merges[:24]] == list(range(1, 25))
  theta = {}
  for merge in seen.merges:
    for name, value in merge.params.items():
      mean = np.average([x[name] for x in merge.deltas], 0, merge.weights)
      parts.assert_close(value, theta.get(name, 0) - mean, 1e-6)
      theta[name] = value
  assert any('[' in name for name in theta)  # Some are slices.
  rows = [
    x['merge_islands'] for x in result.history['syncer'] if 'merge_islands' in x
  ]
  assert rows == [2] * len(seen.merges)
  expected = {'merge_islands': 2, 'eval_step': 24, 'eval_callback_loss': -1}
  assert expected.items() <= result.summary.items()
  assert 'callback_loss' in (tmp_path / 'report.html').read_text()
  (events,) = (tmp_path / 'metrics/tensorboard/syncer').iterdir()
  assert b'merge_islands' in events.read_bytes()


def test_an_error_only_warns_once(capsys):
  broken = mock.Mock(
    on_merge=lambda merge: 1 / 0, on_evaluation=lambda *_: {'a': [1]}
  )
  assert parts.run('virtual', callback=broken).summary['status'] == 'ok'
  said = capsys.readouterr().err
  assert said.count('ZeroDivisionError') == said.count('is no number') == 1
  with pytest.raises(UserError, match='neither method'):
    parts.run('virtual', callback=object())


def test_a_callback_that_hangs_delays_no_merge(monkeypatch):
  monkeypatch.setattr(callbacks, '_WAITING_MAX', 2)
  monkeypatch.setattr(syncer, '_CALLBACK_S', 0)
  ended = threading.Event()
  hanging = mock.Mock(
    on_merge=lambda merge: ended.wait() and None, on_evaluation=None
  )
  summary = parts.run('threads', callback=hanging).summary
  ended.set()
  assert summary['unreported_merges'] == summary['merges'] > 10
