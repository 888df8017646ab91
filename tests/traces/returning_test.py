"""A machine that returns is the same machine, and finds the learned model state."""

import collections
import itertools

import jax.numpy as jnp
import pytest

import diloco_jax
from diloco_jax.chaos import trace
from diloco_jax.runs.memory import virtual_memory
from tests.generated import tasks
from tests.runtimes.virtual import trial
from tests.traces import generated

TURNS = [
  (0, 'add', 'a'), (10, 'remove', 'a'), (10, 'add', 'b'), (20, 'remove', 'b'),
  (20, 'add', 'c'), (30, 'remove', 'c'), (30, 'add', 'b'), (40, 'add', 'a'),
]  # fmt: skip


@pytest.mark.parametrize('seed', range(10))
def test_each_name_keeps_one_index(tmp_path, seed):
  events = generated.events(seed)
  stays = trace.load(generated.write(tmp_path, events))
  indices = collections.defaultdict(list)
  for at, _, name in (x for x in events if x[1] == 'add'):
    indices[name].append({x.island for x in stays if x.begin == at})
  assert all(set.intersection(*x) for x in indices.values())
  for one, other in itertools.combinations(stays, 2):
    assert one.island != other.island or one.end <= other.begin


def test_names_that_never_return_keep_their_earlier_indices(tmp_path):
  once = [(at, kind, f'{name}{at > 25}') for at, kind, name in TURNS]
  once[5] = 30, 'remove', 'cFalse'
  path = generated.write(tmp_path, once)
  assert trace.load(path) == trace.load(path, keeps_indices=False)


def test_a_newcomer_takes_the_index_that_is_vacant_longest(tmp_path, capsys):
  path = generated.write(tmp_path, TURNS)
  assert [x.island for x in trace.load(path)] == [0, 1, 2, 1, 0]
  assert [x.island for x in trace.load(path, limit=2)] == [0, 1, 0, 1, 0]
  for settings, places, is_warned in (
    ({}, 3, False),
    ({'sync.islands_max': 2}, 2, True),
  ):
    config = trial.config(islands=2, chaos=path, **settings)
    run = diloco_jax.config.resolve(config)
    assert (run.places, virtual_memory.islands(run)) == (places, 2)
    assert ('set sync.islands_max to 3' in capsys.readouterr().err) == is_warned


class Counting(tasks.Regression):
  """Its model state counts the steps that it has been through."""

  def init(self, key):
    return super().init(key)[0], {'steps': jnp.zeros(())}

  def loss(self, params, state, batch, key, train):
    loss, _ = super().loss(params, {}, batch, key, train)
    return loss, ({'steps': state['steps'] + train}, {'seen': state['steps']})


@pytest.mark.integration
@pytest.mark.parametrize(
  'preset', ['decoupled_diloco', 'async_diloco', 'diloco']
)
def test_the_model_state_survives_empty_pools(tmp_path, preset):
  """The machine with the most steps has left long before the second outage."""
  text = 'seconds,count\n0,2\n30,0\n50,1\n62,0\n80,1\n'
  config = trial.config(tmp_path, trace=text, islands=2, preset=preset)
  config.task = f'{__name__}:Counting'
  history = diloco_jax.run(diloco_jax.make_task, config, 'virtual').history
  rows = [x for x in history['island_0'] if x['steps']]
  seen = [next(y for k, y in x.items() if 'seen' in k) for x in rows]
  assert rows[-1]['incarnation'] == 3
  assert all(x < y for x, y in itertools.pairwise(seen))
  assert seen[-1] == pytest.approx(sum(x['steps'] for x in rows), abs=3)
