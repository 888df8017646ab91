"""In generated histories of one directory, no call gets the result of other work."""

import errno
import random
import shutil
from unittest import mock

import pytest

import diloco_jax
from diloco_jax.errors import UserError
from diloco_jax.runs.identity import record
from tests.comparisons import regression

pytestmark = [pytest.mark.slow]
EVENTS = 'call', 'edit', 'label', 'extend', 'interrupt', 'kill', 'full disk'


class Task(regression.Task):
  """`penalty` edits the loss, and `label` every eighth batch."""

  def __init__(self, penalty, label):
    self.penalty, self.label = penalty, label

  def loss(self, params, state, batch, key, train):
    loss, rest = super().loss(params, state, batch, key, train)
    return loss + train * self.penalty * (params['v'] ** 2).sum(), rest

  def batches(self, split, lease):
    first = lease.begin // regression.ROWS if lease else 0
    for k, batch in enumerate(super().batches(split, lease), first):
      # A comparison of only the run's first batches would miss this.
      is_edited = bool(lease) and k % 8 == 6
      yield batch | {'y': batch['y'] + self.label * is_edited}


class History:
  """Knows whose work the stored model is."""

  def __init__(self, folder, runtime):
    self.folder, self.runtime = folder / 'run', runtime
    self.work, self.steps = (0.0, 0.0), 8
    self.owner = self.work
    self.call()

  def call(self, work=None, steps=None, *, keeps=False):
    config = regression.config_of({
      'preset': 'diloco', 'islands': 2, 'sync.period': 2, 'sync.fragments': 1,
      'steps': steps or self.steps, 'checkpoint.keep_unverified': keeps,
    })  # fmt: skip
    made = Task(*work or self.work)
    return diloco_jax.run(made, config, self.runtime, self.folder)

  def extend(self):
    self.steps += 8
    self.call()
    self.owner = self.work

  def interrupt(self):
    """Starts an extension that ends before its first step."""
    stop = mock.Mock(side_effect=KeyboardInterrupt)
    name = 'Threads' if self.runtime == 'threads' else 'OneProgram'
    target = f'diloco_jax.runtimes.{self.runtime}.runtime.{name}.train'
    with mock.patch(target, stop), pytest.raises(KeyboardInterrupt):
      self.call(steps=self.steps + 8)

  def kill(self):
    """Extends the run, whose islands never record that they have ended."""
    with mock.patch('diloco_jax.runs.identity.streams.Streams.end'):
      self.extend()

  def fill_disk(self):
    write, errors = record.write_reading, [OSError(errno.ENOSPC, 'full')]

    def flaky(*arguments):
      if errors:
        raise errors.pop()
      write(*arguments)

    with mock.patch.object(record, 'write_reading', flaky):
      self.extend()

  def check(self):
    """Other work is refused. The same work is asked about at most once."""
    if self.work != self.owner:
      with pytest.raises(UserError, match=r'differs in|cannot be verified'):
        self.call()
    try:
      self.call(self.owner)
    except UserError as error:
      if 'cannot be verified' not in str(error):
        raise
      self.call(self.owner, keeps=True)
    assert self.call(self.owner).summary['global_step'] == self.steps


def happen(history, event, dice):
  penalty, label = history.work
  if event == 'edit':
    history.work = dice.random(), label
  elif event == 'label':
    history.work = penalty, dice.random()
  elif event == 'upgrade':
    shutil.rmtree(history.folder / 'provenance/digests')
  elif event != 'call':
    name = {'full disk': 'fill_disk'}.get(event, event)
    getattr(history, name)()


def test_an_extension_may_change_both_the_loss_and_the_data(tmp_path):
  history = History(tmp_path, 'one_program')
  history.work = 0.5, 0.5
  history.extend()
  history.check()


@pytest.mark.parametrize(
  'seed',
  [0, *(pytest.param(k, marks=pytest.mark.extended) for k in range(1, 8))],
)
@pytest.mark.parametrize('runtime', ['threads', 'one_program'])
def test_history(tmp_path, runtime, seed):
  dice, history = random.Random(seed), History(tmp_path, runtime)
  for event in dice.sample([*EVENTS, *EVENTS, 'upgrade'], 15):
    print(event)
    happen(history, event, dice)
    if event == 'call' or dice.random() < 0.5:
      history.check()
  history.check()
