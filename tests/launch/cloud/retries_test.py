"""Days in the life of one slice, with a simulated clock."""

import itertools
import threading
from unittest import mock

import pytest

from diloco_jax.bucket import store
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.cloud import failures
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import slices


class Cloud:
  """A project with one slice, beside which island 1 usually trains."""

  zones = ('a',)

  def __init__(self):
    self.now = 1000
    self.exists = True
    self.has_quota = True
    self.crashes = False
    self.log = ''
    self.others = {1}
    self.created = []
    self.billed_s = 0
    self.commands = mock.Mock()
    self.commands.job.limits_restarts = False
    self.commands.job.options = mock.Mock(
      auto_delete=False, spot=False, stall_s=1800
    )
    self.commands.create_slice.return_value = 'create'
    self.slice = slices.Slice(
      0, self.commands, self, self.shell, threading.Event()
    )
    self.node = mock.Mock(
      state='READY', accelerator_type='', is_unresponsive=False
    )
    self.node.name = self.slice.host.name
    self.slice.host.zone = 'a'

  def monotonic(self):
    return self.now

  def find(self, kind, zone, name):
    return self.node if self.exists and kind == gcloud.NODE else None

  def slices(self, zone):
    return [self.node] * self.exists

  def delete(self, found):
    self.exists = False

  def shell(self, line):
    if line == 'create':
      if not self.has_quota:
        raise UserError([Problem("Quota 'TPUs' exceeded.", '', '', '')])
      self.exists = True
      self.created.append(self.now)
    return f'diloco_jax_status digest=d SubState={"failed" if self.crashes else "running"}\n{self.log}'

  def run(self, minutes):
    for _ in range(minutes):
      self.now += 60
      self.billed_s += 60 * self.exists
      members = self.others | (
        {0} if self.exists and not self.crashes else set()
      )
      self.slice.check('d', self.now, frozenset(members))


@pytest.fixture
def cloud(monkeypatch):
  cloud = Cloud()
  monkeypatch.setattr(slices, 'time', cloud)
  monkeypatch.setattr(failures, 'time', cloud)
  monkeypatch.setattr(gcloud, 'output_of', str)
  cloud.run(20)
  return cloud


@pytest.mark.parametrize('is_limited', [False, True])
def test_a_slice_returns_soon_after_an_outage_of_quota(
  cloud, capsys, is_limited
):
  cloud.commands.job.limits_restarts = is_limited
  cloud.exists = cloud.has_quota = False
  cloud.run(60)
  cloud.has_quota = True
  cloud.run(4)
  assert cloud.exists != is_limited
  assert (capsys.readouterr().err.count('requested again') > 10) != is_limited


def test_a_crashing_slice_is_deleted_and_backs_off_to_hours(cloud):
  cloud.crashes = True
  cloud.run(24 * 60)
  waits = [b - a for a, b in itertools.pairwise(cloud.created)]
  assert waits == sorted(waits) and waits[0] < 1800 and waits[-1] >= 6 * 3600
  assert cloud.billed_s < 2 * 3600
  cloud.crashes = False
  cloud.run(7 * 60)
  assert cloud.slice.activity == 'running'


def test_a_run_that_has_trained_outlasts_the_refusal_of_all_slices(cloud):
  cloud.others = set()
  cloud.exists = cloud.has_quota = False
  for _ in range(12 * 60):
    cloud.run(1)
    assert cloud.slice.is_expected
  cloud.has_quota = True
  cloud.run(4)
  assert cloud.exists


@pytest.mark.parametrize(
  ('is_spot', 'is_limited', 'minutes'),
  [(False, False, 125), (True, False, 5), (False, True, 5)],
)
def test_an_on_demand_slice_is_kept_while_the_storage_fails(
  cloud, is_spot, is_limited, minutes
):
  cloud.commands.job.options.spot = is_spot
  cloud.commands.job.limits_restarts = is_limited
  cloud.log = store.refusal('gs://bucket/run', store.StoreError('503'))
  cloud.others = set()
  cloud.crashes = True
  cloud.run(minutes - 1)
  assert cloud.exists and not cloud.slice.is_given_up
  cloud.run(1)
  assert cloud.slice.is_given_up and cloud.exists == is_limited
