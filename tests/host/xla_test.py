"""The compiler options of a step on each kind of TPU."""

from unittest import mock

import jax
import numpy as np
import pytest

from diloco_jax.host import xla


@pytest.mark.parametrize(
  ('kind', 'fusions'),
  [('TPU v5 lite', 3), ('TPU v6 lite', 3), ('TPU v5', 0), ('TPU v5p', 0)],
)
def test_only_v5p_goes_without_collective_fusion(monkeypatch, kind, fusions):
  monkeypatch.delenv('LIBTPU_INIT_ARGS', raising=False)
  monkeypatch.setattr(xla, '_accepts', lambda *_: True)
  devices = np.array([mock.Mock(platform='tpu', device_kind=kind)] * 4)
  mesh = mock.Mock(spec=jax.sharding.Mesh, devices=devices, size=4)
  options = xla.step_options(mesh)
  assert sum('collective_fusion' in x for x in options) == fusions
  assert options['xla_enable_async_all_gather']
