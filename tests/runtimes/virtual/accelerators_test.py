"""What can be checked of a virtual run on eight chips without having any."""

import json
import re

import jax
import jax.numpy as jnp
import pytest

from diloco_jax import algorithm as A
from diloco_jax import main
from diloco_jax.algorithm.exchange import Arithmetic
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange import views
from diloco_jax.planner import gpu_compiler
from diloco_jax.runtimes.virtual import exchange
from diloco_jax.syncer import device_merge
from tests import releases

pytestmark = pytest.mark.integration


def _traced(codec, sharding=None):
  """Yields the programs that encode, merge, broadcast and rebase a fragment."""

  def placed(tree):
    return jax.tree.map(
      lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), tree
    )

  tensors = placed([jnp.zeros((2, 256, 384)), jnp.zeros(384)])
  design = programs.Design(Arithmetic('rebase', 0.0, codec, 0.9), codec)
  where = sharding or jax.sharding.make_single_device_sharding(jax.devices()[0])
  params = dict(zip('ab', tensors, strict=True))
  location = views.Location(
    A.partition(params, 1), 0, dict.fromkeys('ab', where)
  )
  local = location.view.shapes
  own = programs.of(design._replace(is_simulated=True), location)
  shapes = own.shapes
  groups = device_merge._Group((0,), True), device_merge._Group((1,))
  encoded, factors = (
    own.message(shapes['wire']),
    placed(jnp.zeros((2, 8))),
  )
  island = placed(jnp.int32(0))
  yield own.send.trace(
    local, {}, {x: shapes[x] for x in ('anchor', 'rule', 'codec')}, island
  )
  yield device_merge._combine.trace([encoded] * 8, factors, groups)
  yield exchange._received.trace(tensors, tensors, {}, codec)
  merge = {x: shapes[x] for x in programs.MERGE}
  yield own.receive[True].trace(
    local, {}, shapes['rule'], merge, island, programs.BY_RULE
  )


@pytest.mark.parametrize('codec', ['bf16', 'int4', 'fp4_e3m0'])
def test_the_exchange_lowers_for_tpus_at_the_highest_precision(codec):
  for traced in _traced(codec):
    text = traced.lower(lowering_platforms=('tpu',)).as_text()
    assert 'callback' not in text
    assert all('HIGHEST' in x for x in re.findall('.*dot_general .*', text))


@pytest.mark.slow
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
def test_the_gpu_compiler_accepts_the_exchange():
  with gpu_compiler.as_if_on('h100:1'):
    device = gpu_compiler.devices('h100:1')[0]
    for traced in _traced(
      'int4', jax.sharding.make_single_device_sharding(device)
    ):
      assert traced.lower().compile().memory_analysis().output_size_in_bytes


@pytest.mark.slow
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
def test_the_gpu_compiler_copies_no_tensor_for_several_slices_of_it():
  params = {'layers': {'w': jax.ShapeDtypeStruct((16, 512, 512), jnp.float32)}}
  partition = A.partition(params, 3, split=True)
  with gpu_compiler.as_if_on('h100:1'):
    device = gpu_compiler.devices('h100:1')[0]
    where = jax.sharding.make_single_device_sharding(device)
    location = views.Location(partition, 0, {'layers': {'w': where}})
    assert len(location.starts) > 1
    own = programs.of(programs.Design(Arithmetic('rebase')), location)
    start = jax.ShapeDtypeStruct((3,), jnp.int32, sharding=where)
    starts = dict.fromkeys(location.starts, start)
    *_, receive = own.lowered(starts, encodes=False, offloads=False)
    used = receive.compile().memory_analysis().temp_size_in_bytes
  assert used < 1.1 * 4 * partition.sizes[0]


def test_plan_counts_all_islands_and_names_a_mesh_that_fits(capsys):
  def plan(*settings):
    config = releases.ROOT / 'experiments/configs/virtual_125m.py'
    flags = (f'--config.{x}' for x in settings)
    code = main.main(['', 'plan', f'--config={config}', *flags, *form])
    return code, capsys.readouterr().out

  form = ['--json']
  machine = json.loads(plan()[1])['virtual']
  parameters = machine['first_device']['parameters of 4 of the 32 islands']
  assert (machine['groups'], parameters) == (8, pytest.approx(16 * 123e6, 0.01))
  form, large = [], ('islands=2', 'model.width=3072', 'model.depth=24')
  code, text = plan(*large)
  advice = re.search(r'mesh.data=1 and (mesh.fsdp=\d)', text)
  assert (code, plan(*large, advice[1])[0]) == (1, 0)
