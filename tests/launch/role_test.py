"""Signals to a process of a run."""

import os
import signal
from unittest import mock

from absl.testing import absltest
import pytest

from diloco_jax.errors import UserError
from diloco_jax.roles import process
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from diloco_jax.runtimes.processes import child as role


class SignalsTest(absltest.TestCase):
  def test_one_notice_that_comes_twice_is_one(self):
    """As from Slurm, which tells the launcher and its processes at once."""
    for number in (signal.SIGTERM, signal.SIGINT):
      self.addCleanup(signal.signal, number, signal.getsignal(number))
    asked = []
    process.on_signals(asked.append)
    with (
      mock.patch.object(os, '_exit') as exit_,
      mock.patch.object(
        process.time, 'monotonic', side_effect=[10.0, 10.2, 13.0]
      ),
    ):
      signal.raise_signal(signal.SIGTERM)
      signal.raise_signal(signal.SIGTERM)
      exit_.assert_not_called()
      signal.raise_signal(signal.SIGTERM)
      exit_.assert_called_once_with(143)
    self.assertEqual(asked, ['terminated'])
    process.on_signals(asked.append)
    signal.raise_signal(signal.SIGINT)
    self.assertEqual(asked, ['terminated', 'interrupted'])


def test_an_island_that_is_stopped_while_it_tokenizes_exits_with_0():
  def tokenize(task, on_progress):
    on_progress()

  with (
    mock.patch.object(assembly, 'make_task'),
    mock.patch.object(preparation, 'prepare', tokenize),
    pytest.raises(SystemExit) as caught,
  ):
    role._prepared_task(None, mock.Mock(), mock.Mock(), ['terminated'])
  assert caught.value.code == 0


@pytest.mark.parametrize(
  'words',
  ['', 'island', 'bogus --workdir=x', 'island --workdir=x --config.steps=1'],
)
def test_bad_arguments_are_refused(words, monkeypatch):
  monkeypatch.setattr('sys.argv', ['role', *words.split()])
  with pytest.raises(UserError):
    role._parse()


if __name__ == '__main__':
  absltest.main()
