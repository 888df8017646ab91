"""An island checks a fused kernel at start-up, and falls back if it fails."""

import dataclasses

import jax.numpy as jnp
import pytest

from diloco_jax import config as config_lib
from diloco_jax.config.builtin import tiny
from diloco_jax.errors import UserError
from diloco_jax.models import attention
from diloco_jax.models import kernel_check
from diloco_jax.models.options import ModelOptions
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import kernels
from diloco_jax.runs.corpus import preparation

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def as_on_a_gpu(monkeypatch):
  """Makes `choose` see an A100, on which the tests supply the kernels."""
  real = attention.choose

  def choose(options, length, dtype, mesh, **more):
    device = dataclasses.replace(
      mesh.abstract_device, device_kind='NVIDIA A100'
    )
    return real(
      options, length, dtype, mesh.update(abstract_device=device), **more
    )

  monkeypatch.setattr(attention, 'choose', choose)
  monkeypatch.setattr(attention, 'rejected', {})
  monkeypatch.setattr(attention, '_cudnn_needs', lambda *_: '')


def correct(q, k, v, documents, *, causal, **_):
  return attention.blockwise(q, k, v, documents, causal=causal)


def wrong(q, k, v, documents, **_):
  return correct(q, k, v, documents, causal=False)


def not_a_number(q, *_, **__):
  return q * jnp.nan


def broken(*_, **__):
  raise RuntimeError('no execution plan')


def broken_in_the_step(q, *args, **more):
  return correct(q, *args, **more) if len(q) == 1 else broken()


def start(**settings):
  config = tiny.get_config()
  config.data.batch = 2
  config.update_from_flattened_dict(settings)
  run = config_lib.resolve(config)
  task = assembly.make_task(run)
  batch = preparation.blank_batch(task)
  trainer, _ = kernels.compile_step(
    run, task, lambda: assembly.make_trainer(run, task), batch
  )
  assert jnp.isfinite(trainer.step(trainer.init(), batch)[1])
  return kernels.attention(run, task, trainer.mesh)


def test_a_kernel_that_works_is_kept(monkeypatch, capsys):
  monkeypatch.setattr(attention, '_cudnn', correct)
  assert start().kernel == 'cudnn'
  assert not capsys.readouterr().err


@pytest.mark.parametrize(
  ('kernel', 'cause'),
  [
    (wrong, 'disagrees'),
    (not_a_number, 'disagrees'),
    (broken, 'no execution plan'),
    (broken_in_the_step, 'no execution plan'),
  ],
)
def test_auto_warns_and_falls_back(monkeypatch, capsys, kernel, cause):
  monkeypatch.setattr(attention, '_cudnn', kernel)
  choice = start()
  assert choice.kernel == 'xla'
  assert cause in choice.reason
  assert cause in capsys.readouterr().err


def test_a_named_kernel_that_fails_is_an_error(monkeypatch):
  monkeypatch.setattr(attention, '_cudnn', broken)
  with pytest.raises(UserError, match=r'model\.attention.*no execution plan'):
    start(**{'model.attention': 'cudnn'})


def test_the_real_kernel_passes_with_room_to_spare():
  model = ModelOptions(width=256, heads=4, kv_heads=2)
  error = kernel_check.error(
    'splash', model, jnp.bfloat16, length=128, causal=True, masks_documents=True
  )
  assert 0 < error < kernel_check.TOLERANCE / 4
