"""The configs of the published table at their real size."""

import json
import pathlib
import subprocess
import sys

from flax import traverse_util
import jax
from jax.extend import core
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.planner import gpu_compiler
from diloco_jax.runtimes.one_program import planning
from experiments.configs import published_178m
from experiments.studies.published import task as task_lib

pytestmark = [pytest.mark.slow, pytest.mark.untimed]
ROOT = pathlib.Path(__file__).parents[2]
_NAMES = {
  'embed': 'embed_tokens', 'attention_norm': 'input_layernorm',
  'mlp_norm': 'post_attention_layernorm', 'attention': 'self_attn',
  'query': 'q_proj', 'key': 'k_proj', 'value': 'v_proj', 'output': 'o_proj',
  'gate': 'gate_proj', 'up': 'up_proj', 'down': 'down_proj',
}  # fmt: skip


@pytest.mark.extended
@pytest.mark.filterwarnings('default')
def test_the_model_is_the_llama_of_transformers():
  torch = pytest.importorskip('torch')
  transformers = pytest.importorskip('transformers')
  task = task_lib.Task(config_lib.resolve(published_178m.get_config()))
  params, state = jax.jit(task.init)(jax.random.key(0))
  theirs = transformers.LlamaForCausalLM(
    transformers.LlamaConfig(
      vocab_size=32_000, hidden_size=1024, intermediate_size=2688,
      num_hidden_layers=9, num_attention_heads=8,
    )
  )  # fmt: skip
  count = sum(x.size for x in jax.tree.leaves(params))
  assert count == theirs.num_parameters()
  weights = {}
  for path, x in traverse_util.flatten_dict(params).items():
    name = '.'.join(_NAMES.get(k, k) for k in path if k != 'scale')
    name = name if name == 'lm_head' else f'model.{name}'
    weights[f'{name}.weight'] = torch.tensor(
      np.array(x if path == ('embed',) else x.T)
    )
  theirs.load_state_dict(weights)
  row = np.random.default_rng(0).integers(32_000, size=(1, 2048))
  with torch.inference_mode():
    expected = theirs(torch.tensor(row), labels=torch.tensor(row)).loss.item()
  batch = task_lib.as_batch(row, 1)
  found, _ = jax.jit(task.loss, static_argnums=4)(
    params, state, batch, None, True
  )
  print(f'{count:,} parameters; the losses are {found:.6f} and {expected:.6f}')
  assert task.batch_tokens(batch) == 2047
  assert float(found) == pytest.approx(expected, abs=1e-4)


def _count(name, jaxpr):
  own = sum(x.primitive.name == name for x in jaxpr.eqns)
  return own + sum(_count(name, x) for x in core.subjaxprs(jaxpr))


@pytest.mark.parametrize('row', ['isoloco', 'data_parallel', 'diloco'])
def test_a_row_lowers_for_a_v6e_8_with_fused_attention(row):
  config = published_178m.get_config(row)
  config.mesh.topology = 'v6e-8'
  program, step = planning.traced(config_lib.resolve(config))
  assert program.mesh.size == 8
  assert 'splash' in step.lower(lowering_platforms=('tpu',)).as_text()
  updates = program.merges.updates.values()
  assert all(
    x.traced.lower(lowering_platforms=('tpu',)).as_text() for x in updates
  )
  # A TPU's compiler may take minutes for each large SVD.
  svds = sum(_count('svd', x.traced.jaxpr.jaxpr) for x in updates)
  assert svds == (5 if row == 'isoloco' else 0)


@pytest.mark.extended
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
@pytest.mark.parametrize('row', published_178m.ROWS)
def test_the_gpu_compiler_fits_a_row_into_eight_h100s(row):
  words = 'plan', f'--config={published_178m.__file__}:{row}', '--json'
  output = subprocess.check_output(
    [sys.executable, '-m', 'diloco_jax', *words], cwd=ROOT
  )
  print(output.decode())
  plan = json.loads(output)
  assert (plan['fits'], plan['not_compiled']) == (True, None)
  assert plan['attention'] == 'cudnn'
