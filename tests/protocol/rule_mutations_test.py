"""Breaking a rule for guards, data sets or links must fail the test that covers it.

The randomized simulator cannot judge these rules, because they depend on real
norms, data sets or links. Each named test also runs without a mutation.
"""

import inspect
import math

import pytest

from diloco_jax.protocol import messages
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol import settings
from diloco_jax.protocol import weights
from diloco_jax.protocol.syncer.data import data_sets
from diloco_jax.protocol.syncer.data import epochs
from diloco_jax.protocol.syncer.guard import outliers
from diloco_jax.protocol.syncer.guard import references
from diloco_jax.protocol.syncer.guard import weighting
from diloco_jax.protocol.syncer.unequal import catch_up
from diloco_jax.protocol.syncer.unequal import transfers
from diloco_jax.runtimes.virtual.engine import observer
from tests.protocol import site_weights_test as site_weights
from tests.simulation import catch_up_test as links
from tests.simulation import guard_test as simulated
from tests.sites import guards_test as guards
from tests.sites import trained_rows_test as rows

pytestmark = pytest.mark.slow


def always(value):
  return lambda *_: value


def one_shuffle(rows, lanes, shuffle, pool, division=sample_ranges.Division):
  return division(rows, lanes, 0, pool)


# Each entry has what is replaced, and then a test with its arguments.
MUTATIONS = {
  'no island is ever broken': (
    (weighting, '_is_broken', always(False)),
    guards.test_an_island_that_breaks_loses_its_weight,
    {'factor': 10, 'islands': 3},
  ),
  'every large update is broken': (
    (weighting, '_is_broken', always(True)),
    guards.test_healthy_islands_keep_their_weight,
    {'name': 'one site has much to learn', 'islands': 2},
  ),
  'a rise that the peers share is rejected': (
    (outliers, 'common_surge', always(1.0)),
    guards.test_healthy_islands_keep_their_weight,
    {'name': 'a jump of the learning rate', 'islands': 2},
  ),
  'all islands have the same data': (
    (data_sets, 'are_alike', always(True)),
    guards.test_healthy_islands_keep_their_weight,
    {'name': 'one site has much to learn', 'islands': 3},
  ),
  'a rising norm is not named': (
    (weighting, '_has_risen', always(False)),
    guards.test_an_island_whose_norm_rises_is_named,
    {},
  ),
  'all data sets have one shuffle': (
    (sample_ranges, 'Division', one_shuffle),
    rows.test_nearly_identical_copies_have_different_orders,
    {},
  ),
  'an epoch has too many rows': (
    (sample_ranges, 'quota', lambda rows, epochs: int(1.2 * rows * epochs)),
    rows.test_each_row_is_trained_as_often_as_asked,
    {'seed': 0},
  ),
  'a small site never idles': (
    (epochs, 'interval_s', always(0.0)),
    rows.test_a_small_site_is_spread_over_the_run_and_keeps_its_lease,
    {},
  ),
  'a first step never waits': (
    (epochs, 'mostly_idles', always(False)),
    rows.test_the_only_step_of_a_site_falls_in_the_middle_of_the_run,
    {},
  ),
  'a small site trains through an outage': (
    (epochs, 'holds', always(False)),
    rows.test_only_a_much_smaller_site_waits_for_an_absent_one,
    {'rows': 20, 'waits': True},
  ),
  'a comparable site waits too': (
    (epochs, 'MUCH_LARGER', 1.0),
    rows.test_only_a_much_smaller_site_waits_for_an_absent_one,
    {'rows': 160, 'waits': False},
  ),
  'unread rows are ignored': (
    (epochs, 'is_mostly_unread', always(False)),
    rows.test_a_run_with_most_rows_unread_is_incomplete,
    {},
  ),
  'small sites gain unlimited weight': (
    (weights, 'EXTRA_MAX', math.inf),
    site_weights.test_small_sites_neither_shorten_the_step_nor_outweigh_a_large_one,
    {'small': 20},
  ),
  'only one difference is kept': (
    (payload_sizes, 'history_length', always(1)),
    links.test_an_island_catches_up,
    {'fault': links.REPLACED},
  ),
  'a buffered broadcast is resent': (
    (transfers, 'on_undelivered', always(None)),
    links.test_a_model_that_a_relay_buffers_is_sent_once,
    {},
  ),
  'every fragment is urgent': (
    (catch_up, 'is_urgent', always(True)),
    links.test_a_new_island_starts_as_soon_as_its_link_has_carried_the_model,
    {},
  ),
  'no fragment is overdue': (
    (catch_up, 'OVERDUE', math.inf),
    links.test_a_fragment_is_urgent_once_it_is_three_histories_behind,
    {},
  ),
  'what an island holds is sent again': (
    (catch_up, 'base', always(None)),
    links.test_neither_the_start_nor_a_syncer_restart_sends_the_model,
    {'ratio': 1.0},
  ),
  "a peer's state is always awaited": (
    (payload_sizes, 'STATE_PERIODS', 1000),
    links.test_a_peers_state_is_sent_only_if_it_is_quick,
    {'fault': links.REPLACED, 'headroom': 2, 'entry': messages.PARAMETERS_ONLY},
  ),
  'the peaks of absent islands are inflated': (
    # Norms do grow by 1.3 per merge. This counts that for each other island.
    (references, 'typical_growth', always(1.3**5)),
    simulated.test_an_outlier_is_rejected,
    {'mode': settings.EACH, 'faults': (simulated.LOST_ISLAND,)},
  ),
  'the peaks of absent islands keep growing after the warm-up': (
    (references, 'typical_growth', always(1.3)),
    simulated.test_the_peak_of_a_lost_island_does_not_outgrow_the_others,
    {'mode': settings.EACH},
  ),
  'the first updates after a restart are trusted': (
    (outliers, '_has_only_restored_norms', always(False)),
    simulated.test_an_outlier_is_rejected,
    {'mode': settings.EACH, 'faults': (simulated.RESTART,)},
  ),
}


IN_REAL_TIME = ('an epoch has too many rows',)


@pytest.mark.parametrize(
  'name',
  [
    pytest.param(x, marks=() if x in IN_REAL_TIME else pytest.mark.untimed)
    for x in MUTATIONS
  ],
)
def test_the_mutation_is_found(name, monkeypatch, request):
  replacement, test, arguments = MUTATIONS[name]
  fixtures = {
    x: request.getfixturevalue(x)
    for x in inspect.signature(test).parameters.keys() - arguments.keys()
  }
  monkeypatch.setattr(*replacement)
  with pytest.raises((AssertionError, observer.CheckFailure)):
    test(**arguments, **fixtures)
