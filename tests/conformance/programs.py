"""The rows of the conformance table. See README.md.

A program trains all of its stages before it asserts anything, so that a release
with a fault still leaves complete results.
"""

import collections
from concurrent import futures
import contextlib
import os
import pathlib
import pkgutil
import shutil
import threading
import time
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import portpicker
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.roles import process
from diloco_jax.telemetry.analysis import summary
from tests.conformance import tasks
from tests.conformance import trial as trial_lib
from tests.conformance.tasks import rows_of
from tests.conformance.trial import INVITATIONS
from tests.conformance.trial import ONE_PROGRAM
from tests.conformance.trial import PROCESSES
from tests.conformance.trial import RUN
from tests.conformance.trial import THREADS
from tests.conformance.trial import VIRTUAL
from tests.conformance.trial import Absence
from tests.conformance.trial import repeats
from tests.telemetry import whole_runs

ISLANDS = (THREADS, VIRTUAL)
EVERYWHERE = (*ISLANDS, ONE_PROGRAM)
TABLE = {}  # Each program, by its name and runtime.
UNTRAINED = (
  7.0  # The held-out loss of a regression with zero weights is higher.
)


def on(*runtimes):
  def register(program):
    TABLE.update({(program.__name__, x): program for x in runtimes})
    return program

  return register


def assert_trained(trial, rows):
  """All stages have succeeded, and together have trained on exactly these rows."""
  assert {x.status for x in trial.stages} == {'ok'}
  assert sorted(row for x in trial.stages for row in x.rows) == sorted(rows)


def assert_trained_in_lock_step(trial, rows):
  """An island that resumes without a checkpoint may add up to one period."""
  if trial.runtime != VIRTUAL:
    assert_trained(trial, rows)
    return
  assert {x.status for x in trial.stages} == {'ok'}
  steps = [batch for x in trial.stages for batch, _ in x.steps]
  trained = collections.Counter(row for batch in steps for row in batch)
  assert trained >= collections.Counter(rows)
  assert len(steps) <= len(rows) / len(steps[0]) + 2 * 4


def assert_learned(trial):
  """In real time, a busy machine merges later, which costs some of the gain."""
  assert {x.status for x in trial.stages} == {'ok'}
  assert trial.stages[-1].loss < (0.2 if trial.is_reproducible else UNTRAINED)


def mixtures(trial, sizes, *stages, **settings):
  """Trains on each mixture in turn, until the number of epochs beside it."""
  settings |= tasks.write_texts(*sizes)
  for mixture, epochs in stages:
    trial.train(
      tasks.text, settings | {'data.mixture': mixture, 'data.epochs': epochs}
    )


def sites(*sizes):
  paths = ','.join(f'{k}.data.path={k}.txt' for k in range(len(sizes)))
  return tasks.write_texts(*sizes) | {
    'islands': len(sizes),
    # The default corpus would make the held-out loss depend on Python's version.
    'data.path': '0.txt',
    'launch.unequal': paths,
    'data.epochs': 1.0,
  }


# Built-in text.


@on(*EVERYWHERE)
def text_resumed_with_other_settings(trial):
  settings = tasks.write_texts(192, 8) | {'data.path': '0.txt'}
  trial.train(tasks.text, settings | {'data.epochs': 0.5})
  changes = {'data.epochs': 2.0, 'inner.lr': 0.1, 'data.eval_path': '1.txt'}
  last = trial.train(tasks.text, settings | changes)
  assert_trained(trial, 2 * rows_of(0, 192))
  assert last.loss < np.log(256)


@on(*EVERYWHERE)
def chat(trial):
  trial.train(tasks.chat, tasks.write_chats(64) | {'data.epochs': 1.0})
  assert_trained(trial, range(64))


@on(*EVERYWHERE)
def text_subclass_with_its_own_data(trial):
  trial.train(tasks.own_text, {'data.epochs': 1.0})
  assert_trained(trial, range(96))


@on(*EVERYWHERE)
def other_mixture_weights(trial):
  mixtures(
    trial, (96, 96), ('3 0.txt, 1 1.txt', 0.5), ('1 0.txt, 3 1.txt', 1.0)
  )
  assert_trained(trial, rows_of(0, 96) + rows_of(1, 96))


@on(*EVERYWHERE, PROCESSES)
def source_added_and_others_reordered(trial):
  mixtures(
    trial,
    (96, 96, 48),
    ('1 0.txt, 1 1.txt', 0.5),
    ('1 2.txt, 1 1.txt, 1 0.txt', 1.0),
  )
  assert_trained(trial, rows_of(0, 96) + rows_of(1, 96) + rows_of(2, 48))
  assert trial.stages[-1].summary['tokens_repeated'] in (0, None)


@on(*EVERYWHERE)
def source_removed_and_restored(trial):
  both = '1 0.txt, 1 1.txt'
  mixtures(trial, (64, 128), (both, 0.25), ('1 1.txt', 88 / 128), (both, 1.0))
  assert_trained(trial, rows_of(0, 64) + rows_of(1, 128))


@on(*EVERYWHERE)
def source_with_weight_zero(trial):
  mixtures(
    trial,
    (48, 96, 16),
    ('0 0.txt eval_path=2.txt, 1 1.txt', 0.5),
    ('1 0.txt, 1 1.txt', 1.0),
  )
  assert_trained(trial, rows_of(0, 48) + rows_of(1, 96))
  first = trial.stages[0]
  assert min(first.rows) >= tasks.SOURCE
  assert first.summary['eval_loss'] == first.summary['eval_loss/1']
  assert 0 < first.summary['eval_loss/0'] != first.summary['eval_loss']


@on(*EVERYWHERE)
def source_added_without_checkpoints(trial):
  mixtures(trial, (128, 32), ('1 0.txt', 0.5), ('2 0.txt, 1 1.txt', 0.7))
  shutil.rmtree(RUN / 'checkpoints')
  mixtures(trial, (128, 32), ('2 0.txt, 1 1.txt', 1.0))
  assert_trained(trial, rows_of(0, 128) + rows_of(1, 32))


@on(*ISLANDS)
def source_added_with_fewer_and_unequal_islands(trial):
  unequal = {'islands': 3, 'launch.unequal': '1.launch.speed=0.25'}
  mixtures(trial, (384, 192), ('1 0.txt', 0.5), **unequal)
  mixtures(trial, (384, 192), ('1 1.txt, 1 0.txt', 1.0))
  assert_trained(trial, rows_of(0, 384) + rows_of(1, 192))
  (site,) = trial.stages[-1].summary['sites']
  assert (site['epochs'], site['unread_rows']) == (1, 0)


@on(*EVERYWHERE)
def new_smaller_data_in_lock_step(trial):
  mixtures(
    trial, (192, 64), ('1 0.txt', 1.0), ('1 1.txt', 2.0), preset='diloco'
  )
  assert_trained_in_lock_step(trial, rows_of(0, 192) + 2 * rows_of(1, 64))
  assert trial.stages[-1].warns('read from the start')


# The user's own data.


@on(*EVERYWHERE)
def undeclared_generator_resumed(trial):
  for steps in 24, 48:
    trial.train(tasks.Generator(), {'steps': steps})
  assert_learned(trial)
  assert repeats(*trial.stages) == 0


@on(*EVERYWHERE)
def subclass_of_batches(trial):
  stage = trial.train(tasks.OwnBatches(), {'steps': 40})
  assert_learned(trial)
  assert repeats(stage) == 0
  assert stage.summary['tokens_trained'] == len(stage.rows)


@on(*EVERYWHERE)
def declared_data_with_its_own_batch_size(trial):
  task = tasks.Declared(range(512), batch=32)
  for epochs in 1.0, 2.0:
    trial.train(
      task, {'preset': 'diloco', 'data.epochs': epochs, 'data.batch': 8}
    )
  assert_trained_in_lock_step(trial, 2 * rows_of(0, 512))
  assert '8 steps make 1.00 epochs' in trial.stages[0].output


@on(*EVERYWHERE)
def declared_data_with_data_parallelism(trial):
  settings = {
    'preset': 'data_parallel',
    'sync.period': None,
    'sync.fragments': None,
  }
  trial.train(tasks.Declared(range(256)), settings | {'data.epochs': 1.0})
  assert_trained(trial, range(256))


@on(*EVERYWHERE)
def augmented_data_resumed(trial):
  task = tasks.Declared(range(192))
  task.source = tasks.Augmented(task.source)
  for epochs in 0.5, 1.0:
    trial.train(task, {'data.epochs': epochs})
  assert_trained(trial, range(192))
  assert not trial.stages[0].warns('describe')


# Errors.


@on(*EVERYWHERE)
def error_in_the_training_data(trial):
  task = tasks.Generator()
  task.steps = 30
  stage = trial.train(task, {'steps': 40, 'sync.block': True})
  assert stage.status == 'OSError'
  assert stage.loss < UNTRAINED / 2


@on(*EVERYWHERE)
def error_in_the_held_out_data(trial):
  settings = {'steps': 40, 'metrics.eval_every_steps': 16}
  stage = trial.train(tasks.UnreadableHeldOut(), settings)
  assert_learned(trial)
  assert stage.warns('the second held-out file cannot be read')


@on(*EVERYWHERE)
def nan_batches_on_one_island(trial):
  task = tasks.Generator()
  task.corrupt = range(8, 20)
  stage = trial.train(task, {'steps': 48})
  assert_learned(trial)
  assert stage.warns('not finite') or tasks.SOURCE + 8 * 4 not in stage.rows
  assert stage.summary['steps_skipped'] == 12 or not trial.is_reproducible


# Model state and optimizers.


@on(*EVERYWHERE, PROCESSES, INVITATIONS)
def learned_state(trial):
  stage = trial.train(tasks.learned, {'steps': 100})
  assert stage.model.state['bias'] == 1
  assert stage.summary['eval_loss'] == pytest.approx(stage.loss, abs=1e-4)
  assert_learned(trial)


@on(*EVERYWHERE)
def learned_state_resumed_without_checkpoints(trial):
  trial.train(tasks.learned, {'steps': 40})
  shutil.rmtree(RUN / 'checkpoints', ignore_errors=True)
  stage = trial.train(tasks.learned, {'steps': 64})
  assert min(bias for _, bias in stage.steps) > 0.39


@on(PROCESSES)
def learned_state_on_several_hosts(trial):
  settings = {'islands': 1, 'mesh.processes': 2, 'metrics.eval_on': 'island'}
  trial.train(tasks.learned, settings | {'steps': 40})
  shutil.rmtree(RUN / 'checkpoints')
  stage = trial.train(tasks.learned, settings | {'steps': 64})
  assert min(bias for _, bias in stage.steps) > 0.39
  assert stage.model.state['bias'] == 1
  assert stage.summary['eval_loss'] == pytest.approx(stage.loss, abs=1e-4)


@on(VIRTUAL)
def learned_state_of_a_late_island_on_a_slow_link(trial):
  settings = {
    'islands': 1,
    'sync.islands_max': 2,
    'steps': 240,
    'sync.period': 8,
    'sync.upload': 'int4',
    'sync.download': 'int4',
    'launch.bandwidth_mbps': 0.006,
  }
  stage = trial.train(tasks.learned, settings, Absence(0, 120))
  late = [bias for rows, bias in stage.steps if rows[0] >= tasks.SOURCE]
  assert late[0] == 1


@on(*EVERYWHERE)
def schedule_free_optimizer_from_given_parameters(trial):
  for steps in 20, 40:
    trial.train(
      tasks.Line(),
      {'steps': steps},
      params={'w': tasks.TRUTH / 2},
      inner_optimizer=tasks.schedule_free,
    )
  assert_learned(trial)


@on(*EVERYWHERE)
def reference_weights_resumed_without_checkpoints(trial):
  trial.train(tasks.Anchored(), {'steps': 24, 'sync.block': True})
  shutil.rmtree(RUN / 'checkpoints', ignore_errors=True)
  stage = trial.train(tasks.Anchored(), {'steps': 48, 'sync.block': True})
  np.testing.assert_allclose(
    stage.model.params['w'], tasks.TRUTH / 2, atol=0.01
  )


@on(*EVERYWHERE)
def optimizer_with_a_rare_branch_and_a_skipped_step(trial):
  task = tasks.RareBranch()
  trial.train(task, {'steps': 28, 'checkpoint.every_s': 0.01})
  jax.effects_barrier()
  assert_learned(trial)
  assert {x % 10 for x in task.runs} == {0}
  if trial.is_reproducible:
    assert sorted(task.runs) == [0, 0, 10, 10, 20, 20]


@on(*EVERYWHERE)
def experts_with_muon(trial):
  settings = tasks.write_texts(192) | {
    'data.path': '0.txt', 'steps': 16, 'inner.optimizer': 'muon', 'inner.lr': 0.01,
    'model.width': 16, 'model.heads': 2, 'model.depth': 1, 'model.experts': 4,
    'model.capacity': 1.0,
  }  # fmt: skip
  stage = trial.train(tasks.transformer, settings)
  assert stage.status == 'ok'
  assert stage.loss < np.log(256)


@on(*EVERYWHERE)
def frozen_parameters_resumed(trial):
  for steps in 32, 64:
    trial.train(tasks.FrozenFeatures(), {'steps': steps})
  assert_learned(trial)


# Islands that come and go.


def _with_absence(trial, absence):
  settings = {'data.epochs': 1.0, 'sync.limits.start_timeout_s': 2.0}
  stage = trial.train(tasks.Declared(range(512)), settings, absence)
  assert_learned(trial)
  assert set(stage.rows) == set(range(512))
  assert max(collections.Counter(stage.rows).values()) <= 2
  assert repeats(stage) <= 2 * 4 * tasks.BATCH or not trial.is_reproducible


@on(*ISLANDS)
def late_island(trial):
  _with_absence(trial, Absence(0, 16))


@on(*ISLANDS)
def replaced_island(trial):
  _with_absence(trial, Absence(14, 24))


@on(*ISLANDS)
def lost_island(trial):
  _with_absence(trial, Absence(14, None))


@on(VIRTUAL)
def lost_large_site(trial):
  settings = sites(640, 640, 128) | {'sync.limits.abandon_s': 12.0}
  stage = trial.train(tasks.text, settings, Absence(55, None))
  assert set(stage.rows) >= {*rows_of(0, 640), *rows_of(2, 128)}
  assert stage.summary['wall_s'] <= 1.1 * 640 / tasks.BATCH


@on(VIRTUAL)
def outage_during_the_warm_up(trial):
  settings = {
    'islands': 3,
    'steps': 220,
    'inner.lr': 3e-3,
    'inner.warmup_steps': 160,
  }
  stage = trial.train(tasks.Generator(), settings, Absence(24, 180))
  assert stage.status == 'ok'
  assert not stage.warns('larger updates')


@on(*EVERYWHERE, PROCESSES)
def large_updates_return_after_a_resume(trial):
  settings = {'sync.block': True, 'sync.merge': 'mean', 'sync.overlap': 0}
  trial.train(tasks.bursts, settings | {'steps': 16})
  last = trial.train(tasks.bursts, settings | {'steps': 80})
  # The second burst counts for half. A resume may add a period of small steps.
  np.testing.assert_allclose(last.model.params['w'], 12 + 0.68, atol=0.05)


@on(VIRTUAL)
def quorum_with_an_idle_site(trial):
  stage = trial.train(tasks.text, sites(256, 32) | {'sync.quorum': 2})
  assert_trained(trial, rows_of(0, 256) + rows_of(1, 32))
  assert stage.warns('lower sync.quorum')


@on(INVITATIONS)
def reissued_invitation(trial):
  stage = trial.train(
    tasks.generator, {'steps': 24, 'sync.block': True}, reissues=True
  )
  assert_trained(trial, rows_of(0, 96) + rows_of(1, 96))
  assert not stage.warns('data shard')


@on(INVITATIONS)
def island_with_other_frozen_parameters(trial):
  config = trial_lib.configured({'islands': 1, 'steps': 8})
  with trial_lib.serving(config, tasks.FrozenFeatures()) as syncer:
    invitation = trial_lib.invite('site')
    with (
      jax.threefry_partitionable(False),
      pytest.raises(UserError, match='frozen'),
    ):
      launch.join(invite=invitation, task=tasks.FrozenFeatures())
    assert launch.join(invite=invitation, task=tasks.FrozenFeatures()) == 0
    assert syncer.result() == 0


# Own loops and sweeps.


@on('connect')
def lookahead_joins_a_trained_model(trial):
  config = trial_lib.configured({'islands': 1, 'steps': 20})
  with trial_lib.serving(config, params={'w': tasks.TRUTH + 10}) as syncer:
    island = diloco_jax.connect(
      params={'w': jnp.array(tasks.TRUTH)},
      extra={'slow': {'w': jnp.array(tasks.TRUTH)}},
      invite=trial_lib.invite('loop'),
    )
    step = 0
    while not island.should_stop:
      step += 1
      fast = island.params['w']
      slow = island.extra['slow']['w']
      if step % 5 == 0:
        fast = slow = slow + 0.8 * (fast - slow)
      island.step({'w': fast + 0}, tokens=1, extra={'slow': {'w': slow}})
    island.close()
    assert syncer.result() == 0
  np.testing.assert_allclose(
    diloco_jax.load(RUN).params['w'], tasks.TRUTH + 10, atol=1e-3
  )


@on('sweep')
def sweep_with_other_folder_names_is_extended(trial):
  def sweep(*rates):
    tasks.LOG.write_text('')
    config = trial_lib.configured({'data.epochs': 1.0})
    task = tasks.Declared(range(64))
    diloco_jax.sweep(
      config, 'sweep', grid={'outer.lr': rates}, baseline=False, task=task
    )
    return len(tasks.LOG.read_text().splitlines()) * tasks.BATCH

  sweep(0.5)
  # A release that adds a setting gives its runs other names.
  (folder,) = pathlib.Path('sweep/runs').iterdir()
  folder.rename(folder.with_name('seed0_earlier'))
  assert [sweep(0.5, 0.7), sweep(0.5, 0.7)] == [64, 0]
  assert len(list(folder.parent.iterdir())) == 2


@on(*EVERYWHERE, PROCESSES, INVITATIONS)
def history_is_cached_and_a_low_disk_is_reported(trial):
  with contextlib.ExitStack() as stack:
    for name, value in {
      'DISK_EVERY_S': 0.05,
      'SUMMARY_EVERY_S': 0.1,
      'summarizer.EVERY_BYTES': 1,
      'disk_space._RESERVE_BYTES': 1 << 60,
      # A run as short as this one could end before the first update.
      'summarizer.Summarizer.close': _finish_update,
    }.items():
      stack.enter_context(
        mock.patch(f'diloco_jax.runs.monitoring.{name}', value)
      )
    stack.enter_context(_checks_after_the_last_step())
    stage = trial.train(tasks.generator, {'steps': 40})
  assert stage.status == 'ok' and stage.warns('has only')
  assert (RUN / 'tape/progress.json.gz').exists()
  cached = whole_runs.summarize(RUN)
  assert cached == summary.summary_of(whole_runs.WholeRun(RUN).folded())
  if trial.runtime != INVITATIONS:  # Their rows begin at the first report.
    assert cached['inner_steps_total'] == len(stage.steps)


def _checks_after_the_last_step():
  """A run whose programs are cached can end between two periodic checks."""
  name = 'diloco_jax.runs.monitoring._repeated'
  original = pkgutil.resolve_name(name)

  @contextlib.contextmanager
  def repeated(check, every_s):
    has_begun = threading.Event()

    def noted():
      has_begun.set()
      check()

    with original(noted, every_s):
      yield
      has_begun.clear()
      assert has_begun.wait(60)

  return mock.patch(name, repeated)


def _finish_update(summarizer):
  if summarizer._process is not None:
    with summarizer._process:
      assert summarizer._process.wait() == 0
      summarizer._relay.join()


# Branches.

KEPT = {'checkpoint.keep_every': 8, 'sync.fragments': 1}


def assert_continues(parent, branch, step, skipped=0):
  """The branch reads what followed `step`, to within one period's rows."""
  assert branch.status == 'ok' and branch.summary['branch_step'] == step
  assert not repeats(branch)
  period = 4 * 2 * tasks.BATCH
  before = set(parent.rows[: (step + skipped) * 2 * tasks.BATCH])
  if parent.runtime not in trial_lib.REPRODUCIBLE:
    # Late merges leave more steps out of a milestone, whose rows are read again.
    merged = serialization.load(RUN).branch.tokens
    share = merged / parent.summary['tokens_trained']
    assert (
      len(set(parent.rows) - set(branch.rows))
      >= share * len(parent.rows) - period
    )
    return
  assert len(before & set(branch.rows)) <= period
  following = parent.rows[len(before) :][: len(branch.rows) // 4]
  assert len(set(following) - set(branch.rows)) <= period


@on(*EVERYWHERE, PROCESSES, INVITATIONS)
def branch_from_a_milestone(trial):
  settings = KEPT | tasks.write_texts(512) | {'data.path': '0.txt', 'steps': 32}
  parent = trial.train(tasks.text, settings)
  branch = trial.branch(tasks.text, settings | {'steps': 48}, step=16)
  assert_continues(parent, branch, 16)
  assert branch.summary['global_step'] == 48
  assert 'steps from 32 to 48' in branch.output
  if trial.is_reproducible:
    assert branch.summary['tokens_trained'] == pytest.approx(
      48 * 32, abs=4 * 32
    )
    assert branch.loss < parent.loss


@on(*EVERYWHERE)
def branch_with_more_islands_and_a_new_source(trial):
  settings = tasks.write_texts(384, 192) | {'islands': 4, 'data.path': '0.txt'}
  trial.train(tasks.text, settings | {'data.epochs': 0.5})
  changes = {
    'islands': 6,
    'data.path': '',
    'data.mixture': '1 0.txt, 1 1.txt',
    'data.epochs': 1.0,
    'sync.period': 8,
    'sync.upload': 'int8',
  }
  trial.branch(tasks.text, settings | changes)
  assert {x.status for x in trial.stages} == {'ok'}
  trained = {row for x in trial.stages for row in x.rows}
  period = 4 * 4 * tasks.BATCH
  assert repeats(*trial.stages) <= period
  assert len({*rows_of(0, 384), *rows_of(1, 192)} - trained) <= period


@on(*EVERYWHERE)
def branch_on_another_runtime(trial):
  settings = KEPT | tasks.write_texts(512) | {'data.path': '0.txt', 'steps': 32}
  parent = trial.train(tasks.text, settings)
  other = VIRTUAL if trial.runtime == ONE_PROGRAM else ONE_PROGRAM
  branch = trial.branch(tasks.text, settings, step=16, runtime=other)
  assert_continues(parent, branch, 16)


@on(*ISLANDS)
def branch_of_data_parallelism(trial):
  settings = KEPT | tasks.write_texts(768) | {'data.path': '0.txt', 'steps': 32}
  changes = {'preset': 'data_parallel', 'checkpoint.keep_every': 0}
  parent = trial.train(tasks.text, settings | changes)
  branch = trial.branch(tasks.text, settings | {'steps': 64})
  assert branch.status == 'ok' and len(branch.rows) >= 32 * 8
  assert repeats(parent, branch) <= 4 * 2 * tasks.BATCH


@on(*EVERYWHERE)
def branch_skips_data_once(trial):
  settings = KEPT | {'steps': 40}
  parent = trial.train(tasks.generator, settings)
  settings |= {'data.skip_steps': 16}
  branch = trial.branch(tasks.generator, settings | {'steps': 24}, step=8)
  assert_continues(parent, branch, 8, skipped=16)
  assert min(branch.rows) >= 8 * tasks.BATCH
  further = trial.branch(tasks.generator, KEPT | {'steps': 40})
  rows = sorted(x for x in branch.rows + further.rows if x < tasks.SOURCE)
  assert len(set(range(rows[0], rows[-1])) - set(rows)) <= 4 * tasks.BATCH


@on(*EVERYWHERE, INVITATIONS)
def branch_keeps_learned_state(trial):
  trial.train(tasks.learned, {'steps': 40})
  branch = trial.branch(tasks.learned, {'steps': 48})
  assert branch.status == 'ok'
  assert min(bias for _, bias in branch.steps) > 0.35


@on(*EVERYWHERE)
def branch_keeps_reference_weights(trial):
  trial.train(tasks.Anchored(), {'steps': 40})
  branch = trial.branch(tasks.Anchored(), {'steps': 120})
  np.testing.assert_allclose(
    branch.model.params['w'], tasks.TRUTH / 2, atol=0.1
  )


@on(*EVERYWHERE, PROCESSES)
def loss_spike_is_reported(trial):
  settings = KEPT | {
    'steps': 96,
    'inner.lr': 0.05,
    'inner.schedule': 'constant',
  }
  stage = trial.train(tasks.spiking, settings)
  assert stage.status == 'ok'
  spike = stage.summary['spikes'][0]
  assert abs(spike['first_step'] - 69) <= (1 if trial.is_reproducible else 20)
  if trial.runtime != PROCESSES:  # Its launcher prints from another thread.
    assert stage.warns('loss spike') and stage.warns('--config.branch_from=')


def _wait_for(condition, *jobs):
  deadline = time.monotonic() + 300
  while not condition():
    assert time.monotonic() < deadline and not any(x.done() for x in jobs), [
      x.exception() for x in jobs if x.done()
    ]
    time.sleep(0.05)


@on(INVITATIONS)
def invited_islands_follow_a_branch_past_corrupt_data(trial):
  settings = {
    'steps': 240,
    'inner.lr': 0.1,
    'data.batch': tasks.Noisy.BATCH,
    'checkpoint.keep_every': 16,
  }
  paced = settings | {
    'launch.step_floor_ms': 40.0,
    'sync.limits.lease_s': 600.0,
  }
  healing = trial_lib.configured(
    paced | {'branch_from': f'{RUN}@32', 'data.skip_steps': 128}
  )
  clean = diloco_jax.run(tasks.Noisy(), trial_lib.configured(settings), VIRTUAL)
  address = f'127.0.0.1:{portpicker.pick_unused_port()}'
  task = tasks.Noisy(corrupt=range(64, 112))
  metrics = RUN / 'metrics/syncer.jsonl'
  stops = []

  def serve(workdir, config):
    run = config_lib.resolve(config)
    return pool.submit(launch.serve, run, workdir, task, advertise=address)

  def is_ruined():
    return any(x > 80 for x in map(int, os.listdir(RUN / 'milestones')))

  def files():
    folders = RUN, pathlib.Path('site0/checkpoints')
    return {
      x: x.read_bytes() for k in folders for x in k.rglob('*') if x.is_file()
    }

  with (
    mock.patch.object(process, 'on_signals', stops.append),
    futures.ThreadPoolExecutor(8) as pool,
  ):
    try:
      parent = serve(RUN, trial_lib.configured(paced))
      _wait_for(lambda: stops, parent)
      invitations = [trial_lib.invite(f'site{k}') for k in range(2)]
      islands = [
        pool.submit(
          launch.join,
          invite=x,
          workdir=pathlib.Path(x).with_suffix(''),
          task=task,
        )
        for x in invitations
      ]
      _wait_for(lambda: '"spike"' in metrics.read_text(), parent, *islands)
      _wait_for(is_ruined, parent, *islands)
      stops[0]('terminated')
      assert parent.result() == 143
      before = {k: x for k, x in files().items() if k.is_relative_to(RUN)}
      branch = serve(pathlib.Path('branch'), healing)
      assert [x.result(300) for x in (branch, *islands)] == [0, 0, 0]
    except BaseException:
      for stop in stops:
        with contextlib.suppress(SystemExit):
          stop('interrupted')
      raise
  assert before.items() <= files().items()
  assert any(pathlib.Path('site0/checkpoints/island_0').iterdir())
  assert any(pathlib.Path('site0/branches').glob('*/checkpoints/island_0/*'))
  ruined, healed = (
    task.held_out_loss(diloco_jax.load(x, task).params) for x in (RUN, 'branch')
  )
  assert ruined > 1.5 * healed
  at_the_site = task.held_out_loss(diloco_jax.load('site0', task).params)
  assert at_the_site == pytest.approx(healed, rel=0.1)
  assert healed == pytest.approx(task.held_out_loss(clean.params), rel=0.02)
  assert 'spikes' not in whole_runs.summarize('branch')
