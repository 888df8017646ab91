"""Bad contributions of a real island: none of them enters Θ."""

import dataclasses

from absl.testing import absltest
import numpy as np
import pytest

from diloco_jax.protocol import messages as m
from diloco_jax.transport import base as transport
from tests.roles.stepping import SteppedRun

pytestmark = pytest.mark.integration


def with_fields(**fields):
  return lambda message, payload: (
    dataclasses.replace(message, **fields),
    payload,
  )


def with_values(change):
  """Change the f32 values of a payload."""

  def meddle(message, payload):
    buffers = tuple(
      change(x.view(np.float32)).astype(np.float32).view(np.uint8)
      for x in payload.buffers
    )
    return message, transport.Payload(payload.kind, buffers)

  return meddle


def as_bf16(message, payload):
  buffers = tuple(x[: x.size // 2].copy() for x in payload.buffers)
  return message, transport.Payload('bf16', buffers)


FUTURE = m.Version(1, 10**6)
# Reason -> what makes a contribution such.
BAD = {
  'nonfinite': with_values(lambda x: x * np.nan),
  'outlier': with_values(lambda x: x * 1e6),
  'shape': with_values(lambda x: x[1:]),
  'dtype': as_bf16,
  'layout': with_fields(fingerprint='another'),
  'timeline': with_fields(base=FUTURE),
  'counts': with_fields(c_steps=0),
}


class MergeGuardTest(SteppedRun):
  def refusals(self):
    return [(x['island'], x['reason']) for x in self.tape('refused')]

  def test_each_is_refused_by_its_name_and_the_next_good_one_is_merged(self):
    both = self.start(norm_window_min=2, offences_max=3, quarantine_s=1.0)
    for x in both:
      self.addCleanup(x.island.leave, 'the test is over')
    bad = both[1]
    self.train_until(lambda: len(self.included(1)) >= 6, *both)
    for reason, change in BAD.items():
      before = len(self.tape('merge'))
      bad.endpoint.change = change
      self.train_until(lambda r=reason: (1, r) in self.refusals(), *both)
      bad.endpoint.change = None
      count = len(self.included(1))
      self.train_until(lambda n=count: len(self.included(1)) > n, *both)
      self.assertGreater(len(self.tape('merge')), before)

    # Who goes on like that is asked nothing for a while, and gets Θ.
    bad.endpoint.change = BAD['nonfinite']
    self.train_until(lambda: self.tape('quarantined'), *both)
    bad.endpoint.change = None
    count = len(self.included(1))
    self.train_until(lambda: len(self.included(1)) > count, *both)

    for island, reason in self.refusals():
      self.assertTrue(island == 1 or reason not in BAD, (island, reason))
    for anchor in both[0].anchors:
      for name, value in anchor.items():
        self.assertTrue(np.isfinite(np.asarray(value)).all(), name)


if __name__ == '__main__':
  absltest.main()
