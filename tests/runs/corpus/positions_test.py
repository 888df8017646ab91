"""Whatever happens to a mixture, each source is read once in each of its epochs."""

import collections
import json
import random

import pytest

from diloco_jax import config as config_lib
from diloco_jax.runs.corpus.positions import CommonPosition
from diloco_jax.runs.corpus.reader import Reader
from tests.conformance import tasks
from tests.conformance import trial

ROWS = 48


@pytest.mark.parametrize('seed', range(6))
def test_random_changes_neither_repeat_nor_skip_rows(
  seed, tmp_path, monkeypatch
):
  monkeypatch.chdir(tmp_path)
  rng = random.Random(seed)
  settings = tasks.write_texts(*[ROWS] * 4)
  shards = rng.randint(1, 3)
  position = CommonPosition()
  counts = collections.Counter()
  for _ in range(10):
    names = rng.sample(range(4), rng.randint(1, 4))
    weights = [1, *rng.choices([0, 0.3, 1, 7], k=len(names) - 1)]
    mixture = ','.join(
      f'{x} {k}.txt' for x, k in zip(weights, names, strict=True)
    )
    task = tasks.text(
      config_lib.resolve(trial.configured(settings | {'data.mixture': mixture}))
    )
    reader = Reader(task)
    stored = json.loads(json.dumps(position._asdict()))
    position = CommonPosition.from_json(stored).for_data(reader.origin, shards)
    steps = rng.randint(0, 6)
    for shard in range(shards):
      batches = reader.open(position.of_island(shard, shards))
      for _ in range(steps):
        counts.update(task.row_numbers(next(batches)['tokens']).tolist())
    position = position._replace(sample=position.sample + steps * tasks.BATCH)
    for source in range(4):
      times = [counts[x] for x in tasks.rows_of(source, ROWS)]
      assert max(times) - min(times) <= 1
    assert counts.total() == sum(
      sum(x.counts) for x in position.by_source().values()
    )
