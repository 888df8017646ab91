"""The pattern search finds and brackets the optima of known surfaces."""

import math
import random

import pytest

from diloco_jax.methods import Log
from diloco_jax.methods import Momentum
from diloco_jax.sweeps import search
from diloco_jax.sweeps import space


def searched(score, units=(1, 1), trials=16, is_allowed=lambda _: True):
  """Returns the winner and all requests, given a function of a point and a seed."""
  requests, asked = search.Search(units, is_allowed, trials).requests(), []
  try:
    batch = next(requests)
    while True:
      asked += batch
      batch = requests.send([score(*x) for x in batch])
  except StopIteration as end:
    return end.value, asked


def valley(first, second):
  """The two values trade off, and a run diverges far above the first optimum."""

  def score(point, seed):
    x, y = point[0] - first, point[1] - second
    return math.inf if x > 7 else (x + y / 2) ** 2 + y**2

  return score


def test_random_valleys_are_bracketed_near_their_optimum():
  dice = random.Random(0)
  for _ in range(200):
    score = valley(dice.uniform(-16, 10), dice.uniform(-4, 3))
    winner, asked = searched(score, trials=40)
    assert winner.is_bracketed and score(winner.point, 0) < 1
    assert len(set(asked)) == len(asked)


@pytest.mark.parametrize('optimum', [-20, 14, 22])
@pytest.mark.parametrize('units', [(1,), (1, 1)])
def test_the_search_leaves_a_plateau(optimum, units):
  def score(point, seed):
    return min(50, (point[0] - optimum) ** 2 + sum(x * x for x in point[1:]))

  winner, _ = searched(score, units, trials=30)
  assert winner.is_bracketed and score(winner.point, 0) == 0


def test_a_value_without_effect_ends_the_search_unbracketed():
  winner, asked = searched(lambda *_: 1.0, trials=1000)
  assert not winner.is_bracketed and len(asked) < 40


def test_a_bracket_is_claimed_only_with_worse_neighbors_on_all_sides():
  dice = random.Random(1)
  claims = []
  for _ in range(300):
    smooth = valley(dice.uniform(-12, 6), dice.uniform(-3, 3))
    scores = {}

    def score(point, seed, smooth=smooth, scores=scores):
      scores.setdefault(point, []).append(smooth(point, 0) + dice.gauss(0, 2))
      return scores[point][-1]

    trials = dice.randrange(3, 25)
    (best, is_bracketed), asked = searched(score, trials=trials)
    assert sum(not seed for _, seed in asked) <= trials
    claims.append(is_bracketed)

    def is_worse(point, best=best, scores=scores):
      own = scores.get(point, [-math.inf])
      return sum(own) > sum(scores[best][: len(own)])

    for dx, dy in (1, 0), (-1, 0), (0, 1), (0, -1):
      sides = ((best[0] + k * dx, best[1] + k * dy) for k in (1, 2))
      assert not is_bracketed or any(map(is_worse, sides))
  assert 50 < sum(claims) < 250


def test_more_trials_begin_with_the_same_ones():
  few, many = (searched(valley(-9, 1), trials=x)[1] for x in (5, 16))
  assert few[:5] == many[:5]


def test_a_point_that_is_lucky_on_one_seed_loses():
  def score(point, seed):
    return abs(point[0] - 2) - 2.5 * (point == (0,) and seed == 0)

  assert searched(score, units=(1,))[0] == ((2,), True)


def test_a_point_that_diverges_on_a_further_seed_loses():
  def score(point, seed):
    return math.inf if point[0] >= 2 and seed == 2 else abs(point[0] - 2)

  assert searched(score, units=(1,))[0].point == (1,)


def test_a_value_without_effect_is_not_bracketed():
  assert not searched(lambda point, _: point[0] ** 2)[0].is_bracketed


def test_nothing_wins_if_everything_diverges():
  winner, asked = searched(lambda *_: math.inf, trials=5)
  assert winner is None and len(asked) == 5
  assert (
    searched(lambda *_: math.inf, is_allowed=lambda x: x[0] >= 0)[0] is None
  )


@pytest.mark.parametrize(
  ('scale', 'start', 'sign', 'limit'),
  [(Log(high=1.0), 0.8, -1, 1.0), (Log(), 24, 1, 1), (Momentum(), 0.9, 1, 0.0)],
)
def test_an_optimum_at_a_limit_is_bracketed(scale, start, sign, limit):
  axis = space.Axis('x', scale, start)
  winner, asked = searched(
    lambda point, _: sign * axis.at(*point),
    units=(axis.unit,),
    is_allowed=lambda point: axis.has(*point),
  )
  assert (axis.at(*winner.point), winner.is_bracketed) == (limit, True)
  values = [axis.at(*point) for point, seed in asked if not seed]
  assert len(set(values)) == len(values)
  assert {type(x) for x in values} == {type(start)}
