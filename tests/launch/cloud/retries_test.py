"""Days in the life of one slice, with a simulated clock."""

import itertools
import threading
from unittest import mock

import pytest

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.cloud import failures
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import slices


class Cloud:
  """A project with one slice, beside which island 1 always trains."""

  zones = ('a',)

  def __init__(self):
    self.now = 1000
    self.exists = True
    self.has_quota = True
    self.crashes = False
    self.created = []
    self.billed_s = 0
    self.commands = mock.Mock()
    self.commands.job.limits_restarts = False
    self.commands.job.options = mock.Mock(auto_delete=False, stall_s=1800)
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
    return f'diloco_jax_status digest=d SubState={"failed" if self.crashes else "running"}'

  def run(self, minutes):
    for _ in range(minutes):
      self.now += 60
      self.billed_s += 60 * self.exists
      members = {0, 1} if self.exists and not self.crashes else {1}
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
