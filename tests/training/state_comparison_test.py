"""Two model states are compared only until the winner is clear."""

import numpy as np
import pytest

from diloco_jax.training import state_comparison


def _better(losses, **options):
  """Returns 0 or 1. Each batch is the pair of the two states' losses."""
  return state_comparison.better(lambda k, x: x[k], (0, 1), losses, **options)


@pytest.mark.parametrize(
  ('losses', 'winner'),
  [
    ([(0, 1e9)] * 2 + [(2, 1)] * 48, 1),  # It is worse only on corrupt batches.
    ([(0, 1e9)] * 5 + [(2, 1)] * 45, 0),
    ([(1e9, 1e9 + 1e3)] + [(2, 1)] * 49, 1),
    ([(1, np.nan)] * 5 + [(2, 1)] * 45, 0),
    ([(np.nan, np.nan)] * 25 + [(2, 1)] * 25, 1),
    ([(np.nan, np.nan)] * 50, 0),
    ([(1, 1)] * 50, 1),
  ],
)
def test_the_better_state(losses, winner):
  assert _better(losses) == winner


@pytest.mark.parametrize(
  ('losses', 'count'),
  [
    ([(2, 1), (3, 1)], 20),
    ([(1, 1.001), (1.001, 1)], 20),  # The choice does not matter.
    ([(1, 2), (2, 1)], 50),
  ],
)
def test_it_stops_once_the_winner_is_clear(losses, count):
  batches = iter(losses * 400)
  _better(batches)
  assert 800 - len(list(batches)) == count


@pytest.mark.parametrize(
  ('ordinary', 'rare', 'winner'),
  [
    ([(1.1, 1)] * 20 + [(1, 1.1)] * 4, (1, 1e3), 0),
    ([(1.1, 1)] * 20 + [(1, 1.1)] * 4, (1, 10), 1),
    ([(1.1, 1)] * 24, (1, 1e3), 1),  # The first has learned a corrupt batch.
    ([(1.001, 1)] * 24, (1, 1e3), 0),
  ],
)
def test_rare_batches_count_by_their_share(ordinary, rare, winner):
  assert _better(ordinary, rare=[rare], rare_weight=1 / 800) == winner


def test_held_out_batches_decide_only_if_no_training_batch_has_a_loss():
  assert _better([(np.nan, np.nan)], held_out=lambda: [(2, 1)]) == 1
  assert _better([(1, 2)], held_out=lambda: [(2, 1)]) == 0
