"""A newcomer takes a part of an upload filter that has no island."""

import dataclasses
import json

import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.chaos import plan
from diloco_jax.chaos import trace
from diloco_jax.chaos.plan import Fault
from diloco_jax.cli.subcommands import invite
from diloco_jax.config import serialization
from diloco_jax.config.builtin import tiny
from diloco_jax.protocol import messages as m
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import invitations
from diloco_jax.sites import advertising
from diloco_jax.telemetry.analysis import summary
from tests.own_methods import upload_filter_test as filtered
from tests.protocol.regression_test import joined
from tests.protocol.regression_test import syncer
from tests.traces import generated

REPLACEMENT = [
  *((0, 'add', x) for x in 'abc'),
  (6, 'remove', 'b'),
  (16, 'add', 'd'),
]


def own_rows(path, island, islands):
  return slice(island, None, islands) if path == 'experts' else True


def same_for_all(path, island, islands):
  return path != 'own'


@pytest.mark.parametrize(('limit', 'index'), [(3, 1), (4, 1), (5, 4)])
def test_a_new_machine_of_a_trace_takes_the_vacant_part(limit, index, tmp_path):
  path = generated.write(tmp_path, REPLACEMENT)
  assert trace.load(path, limit=limit, parts=3)[-1].island == index


@pytest.mark.parametrize('seed', range(10))
@pytest.mark.parametrize('limit', [3, 5, 100])
def test_no_new_machine_repeats_a_part_while_one_is_vacant(
  seed, limit, tmp_path
):
  """Each arrival has a name of its own, so none keeps an index."""
  events, visits = [], {}
  for at, kind, name in generated.events(seed):
    visits[name] = visits.get(name, 0) + (kind == 'add')
    events.append((at, kind, f'{name}_{visits[name]}'))
  stays = trace.load(generated.write(tmp_path, events), limit=limit, parts=3)
  for at in {x.begin for x in stays}:
    present = [x for x in stays if x.begin <= at < x.end]
    indices = [x.island for x in present]
    assert len(set(indices)) == len(indices) and max(indices, default=0) < limit
    before = {x.island % 3 for x in present if x.begin < at}
    arrivals = sum(x.begin == at for x in present)
    assert len({k % 3 for k in indices}) == min(3, len(before) + arrivals)


@pytest.mark.parametrize(('parts', 'index'), [(0, 2), (2, 3)])
def test_an_island_without_an_index_takes_the_vacant_part(parts, index):
  player, _ = syncer(
    'syncer islands=2 islands_max=4 sizes=1 period=2\nseeded\n'
    + joined('0.1', 'v0')
    + joined('1.1', 'v0')
  )
  settings = dataclasses.replace(player.state.settings, parts=parts)
  player.state = player.state._replace(settings=settings)
  player.receive(m.Leave(island=1, incarnation=1, reason='terminated'), 'c1')
  hello = m.Hello(
    protocol_version=m.PROTOCOL_VERSION, role=m.ISLAND, island=-1, nonce='new',
    fingerprint='layout', config_hash='config',
  )  # fmt: skip
  player.receive(hello, 'c9')
  assert player.state.islands[index].nonce == 'new'


def test_an_invitation_takes_the_vacant_part(tmp_path):
  config = tiny.get_config()
  config.islands = 3
  config.sync.upload_filter = f'{__name__}:own_rows'
  run = advertising.with_room(config_lib.resolve(config))
  serialization.save(run, tmp_path)
  RunDir(tmp_path).token.write_text('secret')
  advertising.encrypted(run, tmp_path, 'localhost:1')

  def invited(name):
    invite.issue(tmp_path, name, tmp_path / name)
    return invitations.read(tmp_path / name).island

  assert [invited(x) for x in 'abc'] == [0, 1, 2]
  metrics = RunDir(tmp_path).syncer_metrics
  metrics.parent.mkdir(exist_ok=True)
  metrics.write_text(json.dumps({'members': [0, 2], 'lost': [1]}) + '\n')
  assert invited('for_the_lost') == 4
  invite.revoke(tmp_path, 'c')
  assert invited('for_the_revoked') == 5
  assert invited('spare') == 3


def train(upload_filter, faults=(), folder=None, **settings):
  settings |= {'preset': 'decoupled_diloco', 'steps': 48, 'sync.period': 4}
  config = filtered.config_of(faults, folder, **settings)
  config.inner.lr = 0.2
  return diloco_jax.run(
    filtered.Task(), config, 'virtual', upload_filter=upload_filter
  )


@pytest.mark.integration
def test_a_replacement_trains_the_rows_of_the_lost_machine(tmp_path, capsys):
  path = generated.write(tmp_path, REPLACEMENT)
  result = train(own_rows, chaos=path, **{'sync.islands_max': 5})
  before, after = (
    np.linalg.norm(x['experts'][1] - filtered.TARGETS['experts'][1, 1])
    for x in (filtered.START, result.params)
  )
  assert after < 0.2 * before
  (row,) = result.summary['vacant_parts']
  assert row['part'] == 1 and row['merge_share'] < 0.3 and not row['is_vacant']
  assert 'has an island again' in capsys.readouterr().err


@pytest.mark.integration
@pytest.mark.parametrize('is_divided', [True, False])
def test_the_run_names_a_part_without_an_island(is_divided, tmp_path, capsys):
  faults = [Fault(6.0, plan.CRASH_ISLAND, 1, how='never')]
  result = train(own_rows if is_divided else same_for_all, faults, tmp_path)
  assert ('no island trains part 1 ' in capsys.readouterr().err) == is_divided
  caveats = ' '.join(summary.caveats(result.summary))
  assert ('part 1 of the upload filter had no island' in caveats) == is_divided
  assert ('still has none' in caveats) == is_divided
