"""Whole runs, drawn from a seed, train each row as often as they were asked to.

The first part of a run is in virtual time, with faults. A resume is in threads.
"""

import collections
from concurrent import futures
import dataclasses
import itertools
import json
import math
import random
import threading
import time

import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax import main
from diloco_jax.chaos import plan
from diloco_jax.cli.subcommands import invite
from diloco_jax.roles import process
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runtimes.processes import hosts
from experiments import in_process
from tests import releases
from tests.migrations import earlier
from tests.sites import counting

PERIOD, BATCH_MAX, ISLANDS_MAX = 4, 4, 4


def _virtual(config, workdir, faults=()):
  task, run = user_objects.resolve(counting.make, config, {}, workdir)
  return in_process.run_in_virtual_time(
    task,
    run,
    workdir,
    world_of=lambda x: dataclasses.replace(x, faults=tuple(faults)),
  )


def _place(config, paths, batches, speeds=()):
  """Gives each island its data, batch and speed."""
  config.islands, config.data.path = len(paths), paths[0]
  own = [
    f'{k}.data.path={x}' for k, x in enumerate(paths) if len(set(paths)) > 1
  ]
  own += [f'{k}.data.batch={x}' for k, x in enumerate(batches)]
  own += [f'{k}.launch.speed={x}' for k, x in enumerate(speeds)]
  config.launch.unequal = ','.join(own)


def _draw_faults(rng, islands):
  faults = [
    plan.Fault(
      rng.uniform(8, 25),
      plan.CRASH_ISLAND,
      k,
      rng.uniform(1, 20),
      how=rng.choice(['checkpoint', 'empty']),
    )
    for k in range(islands - 1)
    if rng.random() < 0.3
  ]
  if rng.random() < 0.4:
    faults.append(
      plan.Fault(0.0, plan.JOIN_LATE, islands - 1, rng.uniform(5, 12))
    )
  return faults


def _check_rows(result, sets, rows, epochs, kills, resumes):
  """Checks the bounds that docs/data.md states."""
  for number in set(sets):
    trained = counting.trained(number, rows[number])
    merged = counting.merged(result, number, rows[number])
    lost = kills[number] * 2 * PERIOD * BATCH_MAX
    rounding = (BATCH_MAX - 1) * (1 + resumes) * sets.count(number)
    asked = epochs or merged.sum(1).max() / rows[number]
    if not epochs and sets.count(number) > 1:  # The shards end where they are.
      rounding += 32 * BATCH_MAX * sets.count(number)
    for counts, most_missing, most_extra in (
      (trained, rounding, rounding + lost),
      *((x, rounding + lost, rounding) for x in merged),
    ):
      if epochs and not (kills[number] or resumes):
        most_missing = 0
      assert np.maximum(0, math.floor(asked) - counts).sum() <= most_missing
      assert np.maximum(0, counts - math.ceil(asked)).sum() <= most_extra
      total = round(asked * rows[number], 6)  # It may end in a part of a row.
      assert counts.sum() >= math.floor(total) - most_missing
      assert counts.sum() <= math.ceil(total) + most_extra
    if not kills[number]:
      np.testing.assert_array_equal(merged, [trained, trained])


def _check_printed_counts(result, sets, rows, kills):
  summary, read = result.summary, 0
  assert len(summary['sites']) == len(set(sets))
  for site in summary['sites']:
    number = sets[site['islands'][0]]
    merged = counting.merged(result, number, rows[number]).sum(1)
    count = round(site['epochs'] * site['rows'])
    assert (site['rows'], site['unread_rows']) == (rows[number], 0)
    assert (
      0
      <= count - merged.max()
      <= max(0, kills[number] - 1) * PERIOD * BATCH_MAX
    )
    share = sum(
      x['token_share']
      for x in summary['contributions']
      if x['island'] in site['islands']
    )
    assert share * summary['tokens_merged'] == pytest.approx(
      4 * merged.mean(), abs=0.51
    )
    read += count
  # A killed island may not have logged its last step.
  unlogged = 4 * BATCH_MAX * kills.total()
  assert summary['tokens_trained'] == pytest.approx(
    4 * counting.TRAINED.total(), abs=unlogged
  )
  repeated = 4 * (counting.TRAINED.total() - read)
  assert 0 <= repeated - summary['tokens_repeated'] <= unlogged


def _check_weights(result):
  """The summary has the weights that the merge rule got, and none is lowered."""
  merges = [x for x in result.tape if x['kind'] == 'merge']
  causes = {x['cause'] for x in result.tape if x['kind'] == 'island_warning'}
  assert not causes & {'updates', 'diverged', 'high_loss', 'left_out'}
  assert not [x for x in merges if 'lowered' in x]
  assert 'outlier' not in result.summary['refusals']
  shares, received = collections.Counter(), filter(np.any, counting.WEIGHTS)
  for line in merges:
    logged = np.array([x[5] for x in line['inputs']])
    # Other calls of the rule check it, or compile it.
    weights = next(
      x / x.sum()
      for x in received
      if x.shape == logged.shape
      and np.allclose(x / x.sum(), logged / logged.sum())
    )
    shares.update(
      {x[0]: w for x, w in zip(line['inputs'], weights, strict=True)}
    )
  for row in result.summary['contributions']:
    assert row['weight_share'] == pytest.approx(
      shares[row['island']] / len(merges), abs=1e-5
    )


def _check_seed(seed, folder):
  rng = random.Random(seed)
  config = counting.config(
    folder,
    difficulty=[rng.choice([0.0, 0.3, 10.0]) for _ in range(counting.SETS)],
    optimizer=rng.choice(['adam', 'sgd']),
    cycle=rng.choice([24, 1000]),
  )
  sets = rng.choice([[0, 0, 0, 0], [0, 1, 2, 3], [0, 1, 0, 1], [0, 0, 1, 2]])
  rows = [
    rng.randrange(240, 400),
    *(rng.choice([17, 60, 200]) for _ in range(3)),
  ]
  paths = [counting.write(folder, k, rows[k]) for k in sets]
  count, epochs = (
    rng.randint(2, ISLANDS_MAX),
    rng.choice([0.0, 1.0, 1.0, 1.5, 2.0]),
  )
  sizes = rng.choice([[2], [2, 4], [3, 4]])
  _place(
    config,
    paths[:count],
    rng.choices(sizes, k=count),
    rng.choices([1.0, 1.0, 0.4], k=count),
  )
  config.data.epochs, config.steps = epochs, 600 if epochs else 100
  config.seed, config.sync.islands_max = seed, rng.choice([0, 5])
  config.sync.limits.start_timeout_s, config.checkpoint.every_s = 2.0, 5.0
  faults = _draw_faults(rng, count)
  result = _virtual(config, folder / 'run', faults)
  if resumes := bool(epochs) and rng.random() < 0.4:
    fewest = next(
      k for k in range(1, count + 1) if set(sets[:k]) == set(sets[:count])
    )
    now = rng.randint(fewest, ISLANDS_MAX)
    _place(config, paths[:now], [rng.choice([3, 4])] * now)
    config.data.epochs = epochs = math.floor(epochs) + 1.0
    config.sync.limits.start_timeout_s = 300.0
    config.launch.step_floor_ms, count = 5.0, max(count, now)
    result = diloco_jax.run(counting.make, config, 'threads', folder / 'run')
  kills = collections.Counter(
    sets[x.target] for x in faults if x.kind == plan.CRASH_ISLAND
  )
  assert result.summary['status'] == 'ok'
  _check_rows(result, sets[:count], rows, epochs, kills, resumes)
  _check_weights(result)
  _check_printed_counts(result, sets[:count], rows, kills)


@pytest.mark.integration
@pytest.mark.parametrize('seed', range(4))
def test_each_row_is_trained_as_often_as_asked(seed, tmp_path):
  _check_seed(seed, tmp_path)


@pytest.mark.integration
@pytest.mark.extended
@pytest.mark.parametrize('seed', releases.seeds('sites', 40))
def test_more_seeds(seed, tmp_path):
  _check_seed(seed, tmp_path)


def _two_sites(folder, rows=(200, 20), **settings):
  config = counting.config(folder)
  _place(
    config, [counting.write(folder, k, x) for k, x in enumerate(rows)], [2, 2]
  )
  config.update_from_flattened_dict({'data.epochs': 1.0, **settings})
  return config


@pytest.mark.integration
def test_a_small_site_is_spread_over_the_run_and_keeps_its_lease(tmp_path):
  result = _virtual(_two_sites(tmp_path, **{'sync.limits.lease_s': 4.0}), None)
  own = [
    k for k, ids in enumerate(counting.ORDER) if ids[0] >= counting.ROWS_MAX
  ]
  assert len(own) == 10
  assert np.diff([0, *own, 110]).max() <= 22  # Even gaps would be 11 steps.
  assert not [x for x in result.tape if x['kind'] == 'lapsed']
  assert result.summary['effective_h'] == pytest.approx(PERIOD, rel=0.1)


@pytest.mark.integration
def test_with_steps_a_repeating_site_is_named(tmp_path, capsys):
  result = _virtual(
    _two_sites(tmp_path, **{'data.epochs': 0.0, 'steps': 50}), None
  )
  times = counting.trained(1, 20).mean()
  assert (
    f'the data of island 1 repeats {times:.1f} times'
    in result.summary['site_warnings'][0]
  )
  assert '50 steps make 5.00 epochs on island 1' in capsys.readouterr().err


@pytest.mark.integration
def test_a_run_without_a_site_names_its_rows_and_resumes_for_them(tmp_path):
  config = _two_sites(tmp_path, (120, 80))
  gone = plan.Fault(20.0, plan.CRASH_ISLAND, 1, how='never')
  result = _virtual(config, tmp_path / 'run', [gone])
  unread = 80 - counting.merged(result, 1, 80).sum(1).max()
  assert (
    f'without island 1, whose epochs lack {unread} unread rows'
    in result.summary['site_warnings'][0]
  )
  result = diloco_jax.run(counting.make, config, 'threads', tmp_path / 'run')
  assert (
    set(counting.trained(0, 120))
    == set(counting.merged(result, 1, 80).max(0))
    == {1}
  )
  count = counting.TRAINED.total()
  diloco_jax.run(counting.make, config, 'threads', tmp_path / 'run')
  assert counting.TRAINED.total() == count


@pytest.mark.integration
def test_a_newcomer_does_not_idle_for_minutes_after_the_owner_has_crashed(
  tmp_path,
):
  config = counting.config(tmp_path)
  config.islands, config.sync.islands_max, config.data.epochs = 1, 2, 1.0
  config.data.path, config.data.batch = counting.write(tmp_path, 0, 120), 2
  faults = [
    plan.Fault(20.0, plan.CRASH_ISLAND, 0, how='never'),
    plan.Fault(0.0, plan.JOIN_LATE, 1, 15.0),
  ]
  result = _virtual(config, None, faults)
  (returned,) = [x for x in result.tape if x['kind'] == 'samples_returned']
  assert returned['t_s'] < 20 + config.sync.limits.abandon_s / 2
  assert set(counting.merged(result, 0, 120).max(0)) == {1}


@pytest.mark.integration
def test_nearly_identical_copies_have_different_orders(tmp_path):
  config = _two_sites(tmp_path, (64, 64))
  (tmp_path / 'set1.txt').write_text((tmp_path / 'set0.txt').read_text() + '.')
  _virtual(config, None)
  assert set(counting.trained(0, 64)) == {2}
  assert len(set(map(tuple, counting.ORDER))) > 60


@pytest.mark.integration
def test_epochs_that_become_steps_hold_after_resumes(tmp_path):
  config = counting.config(tmp_path)
  config.update_from_flattened_dict(
    {'launch.step_floor_ms': 20.0, 'sync.block': True}
  )
  config.data.path = counting.write(tmp_path, 0, 192)
  for epochs, batch in (0.25, 2), (0.5, 4), (1.0, 2):
    config.data.epochs, config.data.batch = epochs, batch
    result = diloco_jax.run(counting.make, config, 'threads', tmp_path / 'run')
  assert result.summary['steps'] == 12 + 6 + 24


@pytest.mark.integration
def test_a_run_with_undivided_data_keeps_its_positions(tmp_path, capsys):
  config = _two_sites(tmp_path, **{'data.epochs': 0.0, 'steps': 8})
  task, run = user_objects.resolve(counting.make, config, {}, None)
  in_process.run_in_virtual_time(task, earlier.loaded(run, 2), tmp_path / 'run')
  config.steps = 16
  kinds = [
    x['kind']
    for x in diloco_jax.run(
      counting.make, config, 'threads', tmp_path / 'run'
    ).tape
  ]
  assert 'data_divided' not in kinds
  assert 'island 1 skips some of its rows' in capsys.readouterr().err
  assert main.main(['', 'replay', f'--workdir={tmp_path / "run"}']) == 0


@pytest.mark.integration
def test_a_sweep_takes_epochs_in_place_of_the_steps_of_its_config(tmp_path):
  path = counting.write(tmp_path, 0, 96)
  flags = [
    f'--config.data.{x}'
    for x in (
      f'path={path}',
      f'eval_path={counting.write(tmp_path, 1, 8)}',
      'epochs=1',
    )
  ]
  assert (
    main.main(
      ['', 'sweep', '--config=tiny', f'--workdir={tmp_path / "s"}', *flags]
    )
    == 0
  )
  found = [json.loads(x.read_text()) for x in tmp_path.rglob('summary.json')]
  assert [x['tokens_merged'] for x in found] == [4 * 96] * 2


def test_one_more_site_is_invited_to_a_running_syncer_without_data(
  tmp_path, monkeypatch
):
  config, run, rows = counting.config(tmp_path), tmp_path / 'run', (60, 24)
  config.islands, config.data.epochs, config.data.batch = 1, 2.0, 2
  config.task_args, args = {}, config.task_args.to_dict()
  is_up, has_joined = threading.Event(), threading.Event()
  monkeypatch.setattr(process, 'on_signals', lambda _: is_up.set())

  def task(path=''):
    own = config_lib.resolve(config)
    return counting.make(
      dataclasses.replace(
        own, task_args=args, data=dataclasses.replace(own.data, path=path)
      )
    )

  def site(k):
    path, file = counting.write(tmp_path, k, rows[k]), tmp_path / f'{k}.invite'
    invite.issue(run, f'site {k}', file)
    return launch.join(
      invite=file, task=task(path), given=[('data.path', path)]
    )

  def note(ids, record=counting._note):
    record(ids)
    if ids[0] >= counting.ROWS_MAX:
      has_joined.set()
    has_joined.wait(1)  # The first site must not finish before that.

  monkeypatch.setattr(counting, '_note', note)
  address = f'127.0.0.1:{hosts.free_port("127.0.0.1")}'
  with futures.ThreadPoolExecutor() as pool:
    syncer = pool.submit(
      launch.serve, config_lib.resolve(config), run, task(), advertise=address
    )
    assert is_up.wait(120), syncer.result(0)
    first = pool.submit(site, 0)
    while not (counting.TRAINED or first.done()):
      time.sleep(0.05)
    assert [site(1), first.result(), syncer.result()] == [0, 0, 0]
  for k, count in enumerate(rows):
    assert (counting.trained(k, count) == 2).all()
    assert (counting.merged(diloco_jax.load(run, task()), k, count) == 2).all()


def _resumed(config, folder):
  config.launch.step_floor_ms = 10.0
  return diloco_jax.run(counting.make, config, 'threads', folder / 'run')


@pytest.mark.integration
def test_other_held_out_data_keeps_the_positions(tmp_path):
  config = _two_sites(tmp_path, (40, 40), **{'data.epochs': 0.5})
  _virtual(config, tmp_path / 'run')
  config.data.epochs = 1.0
  config.data.eval_path = counting.write(tmp_path, 2, 12)
  assert len(_resumed(config, tmp_path).summary['sites']) == 2
  assert set(counting.trained(0, 40)) == set(counting.trained(1, 40)) == {1}


@pytest.mark.integration
def test_a_site_with_changed_data_is_still_that_site(tmp_path, capsys):
  config = _two_sites(tmp_path, (40, 40), **{'data.epochs': 0.5})
  _virtual(config, tmp_path / 'run')
  config.data.epochs = 1.0
  counting.write(tmp_path, 1, 42)
  summary = _resumed(config, tmp_path).summary
  assert 'island 1 has changed after 0.50 epochs' in capsys.readouterr().err
  assert [x['epochs'] for x in summary['sites']] == pytest.approx(
    [1.0, counting.trained(1, 42).mean()], abs=0.03
  )
  assert summary['eval_loss'] == pytest.approx(
    np.mean([x['eval_loss'] for x in summary['sites']])
  )


def _turns_of_the_second_site():
  return [k for k, x in enumerate(counting.ORDER) if x[0] >= counting.ROWS_MAX]


@pytest.mark.integration
def test_the_only_step_of_a_site_falls_in_the_middle_of_the_run(tmp_path):
  _virtual(_two_sites(tmp_path, (80, 2)), None)
  (turn,) = _turns_of_the_second_site()
  assert 8 < turn < 32


@pytest.mark.integration
@pytest.mark.parametrize(('rows', 'waits'), [(20, True), (160, False)])
def test_only_a_much_smaller_site_waits_for_an_absent_one(
  tmp_path, rows, waits
):
  config = _two_sites(tmp_path, (200, rows), **{'sync.limits.abandon_s': 10.0})
  outage = plan.Fault(15.0, plan.CRASH_ISLAND, 0, 50.0)
  result = _virtual(config, None, [outage])
  assert result.summary['status'] == 'ok'
  assert any(x['kind'] == 'waiting_for_data' for x in result.tape) == waits
  alone = max(
    len(list(steps))
    for is_second, steps in itertools.groupby(
      x[0] >= counting.ROWS_MAX for x in counting.ORDER
    )
    if is_second
  )
  assert alone <= 2 if waits else alone >= 40


@pytest.mark.integration
def test_a_run_with_most_rows_unread_is_incomplete(tmp_path):
  gone = plan.Fault(15.0, plan.CRASH_ISLAND, 0, how='never')
  result = _virtual(_two_sites(tmp_path), None, [gone])
  assert result.summary['status'] == 'incomplete'
