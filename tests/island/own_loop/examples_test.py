"""The examples of docs/loops.md run as it says."""

import ast
import difflib
import json
import pathlib
import runpy

import numpy as np
import portpicker
import pytest

import diloco_jax

EXAMPLES = pathlib.Path(__file__).parents[3] / 'experiments/bring_your_own'


@pytest.mark.parametrize('name', ['pmap_resnet', 'fsdp_transformer'])
def test_an_island_adds_at_most_six_lines_and_changes_one(name):
  plain, island = (
    list(filter(None, (EXAMPLES / f'{name}_{x}.py').read_text().splitlines()))
    for x in ('loop', 'island')
  )
  assert len(island) - len(plain) <= 6
  assert sum(x[0] == '-' for x in difflib.ndiff(plain, island)) == 1


def access(server, folder):
  next(x for x in server.stdout if 'waiting for the first' in x)
  return {
    'SYNCER': (folder / 'syncer.address').read_text(),
    'TOKEN': (folder / 'token').read_text(),
  }


@pytest.mark.slow
@pytest.mark.extended
def test_the_loaded_resnet_is_as_accurate_as_its_islands(
  start, syncer, tmp_path
):
  server, path = syncer({'steps': 300}), EXAMPLES / 'pmap_resnet_island.py'
  variables = access(server, tmp_path) | {'JAX_NUM_CPU_DEVICES': '2'}
  islands = [start(path, SEED=x, **variables) for x in '01']
  printed = [x.communicate(timeout=600)[0] for x in islands]
  assert [x.wait(60) for x in (*islands, server)] == [0, 0, 0]
  own = [
    ast.literal_eval(x.rpartition('held out ')[2])['accuracy'] for x in printed
  ]
  trained = diloco_jax.load(tmp_path)
  loaded = runpy.run_path(path)['evaluate'](trained.params, trained.state)[
    'accuracy'
  ]
  print(f'held-out accuracy: {own} on the islands, {loaded} after load')
  assert loaded > 0.9 and max(abs(x - loaded) for x in own) <= 0.01
  assert (
    json.loads((tmp_path / 'summary.json').read_text())['eval_accuracy'] in own
  )


@pytest.mark.slow
def test_the_transformer_of_two_processes_is_one_island(
  start, syncer, tmp_path
):
  server, path = (
    syncer({'steps': 100, 'islands': 1}),
    EXAMPLES / 'fsdp_transformer_island.py',
  )
  variables = access(server, tmp_path) | {
    'COORDINATOR': f'127.0.0.1:{portpicker.pick_unused_port()}'
  }
  ranks = [start(path, RANK=x, **variables) for x in '01']
  assert [x.wait(300) for x in (*ranks, server)] == [0, 0, 0]
  example = runpy.run_path(path)
  tokens = example['sequences'](np.random.default_rng(9))
  assert example['loss_fn'](diloco_jax.load(tmp_path).params, tokens) < 0.1
