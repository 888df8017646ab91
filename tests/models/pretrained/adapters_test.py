"""LoRA on a base model: its chat tokens, PEFT adapters, epochs and memory."""

import json
import shutil

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax.cli.subcommands import evaluate
from diloco_jax.cli.subcommands import export
from diloco_jax.config import serialization
from diloco_jax.data.options import DataOptions
from diloco_jax.errors import UserError
from diloco_jax.models.options import LoraOptions
from diloco_jax.models.options import ModelOptions
from diloco_jax.runs import assembly
from diloco_jax.runs.memory import device_memory
from diloco_jax.tasks.language_model import LanguageModelTask
from tests.models.pretrained import lora_test
from tests.models.pretrained import tiny_models

pytestmark = pytest.mark.integration

END, TOKENS = (
  tiny_models.END,
  np.insert(tiny_models.TOKENS, 5, tiny_models.END, axis=1),
)


def train(root, name, base='base', **more):
  config = lora_test.settings(root, base, launch__runtime='virtual', **more)
  assert launch.train(config_lib.resolve(config), root / name) == 0
  return serialization.load(root / name)


def logits(folder):
  task, params = diloco_jax.load(folder)
  return jax.jit(task.logits)(params, TOKENS)


@pytest.fixture(scope='module', params=[False, True], ids=['untied', 'tied'])
def root(tmp_path_factory, request):
  """The base cannot tell its end token from twenty others."""
  folder, weights = (
    tmp_path_factory.mktemp('adapters'),
    tiny_models.tensors('llama3'),
  )
  weights.pop('lm_head.weight', None)
  table = weights['model.embed_tokens.weight']
  if not request.param:
    table = weights['lm_head.weight'] = table[::-1].copy()
  table[300:] = table[END]
  tiny_models.write(
    folder / 'base', weights=weights, tie_word_embeddings=request.param
  )
  (folder / 'base/chat_template.jinja').write_text(lora_test.TEMPLATE)
  lora_test.write_rows(folder / 'train.jsonl', lora_test.ROWS * 100)
  lora_test.write_rows(folder / 'test.jsonl', lora_test.ROWS * 2)
  train(folder, 'run', steps=600, data__epochs=4.0, model__scan=True)
  export.export(folder / 'run', folder / 'adapter', adapter=True)
  return folder


def test_the_end_token_is_learned_within_the_epochs(root):
  run = serialization.load(root / 'run')
  assert run.lora.token_ids == (END,)
  assert (
    run.steps
    == run.inner.total_steps
    == assembly.make_task(run).training_rows()['']
  )
  task, params = diloco_jax.load(root / 'run')
  batch = next(task.batches('test', None))
  tokens = batch['tokens']
  chances = jax.nn.softmax(jax.jit(task.logits)(params, tokens[:, :-1]))[
    ..., END
  ]
  assert (
    chances[
      batch['mask'] & (batch['documents'] == 1) & (tokens[:, 1:] == END)
    ].min()
    > 0.9
  )


def test_both_exports_can_be_continued(root, tmp_path):
  export.export(root / 'run', tmp_path / 'merged')
  for source in root / 'adapter', tmp_path / 'merged':
    run, task, params = tiny_models.imported(source)
    got = jax.jit(task.logits)(
      assembly.with_frozen(run, task, None, params), TOKENS
    )
    np.testing.assert_allclose(got, logits(root / 'run'), atol=1e-3)


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.filterwarnings('default')
def test_peft_reads_the_adapter_and_writes_one_that_we_read(root, tmp_path):
  peft, torch, transformers = map(
    pytest.importorskip, ('peft', 'torch', 'transformers')
  )
  base = transformers.AutoModelForCausalLM.from_pretrained(
    root / 'base', dtype='float32'
  )
  model = peft.PeftModel.from_pretrained(base, root / 'adapter')
  wanted = model(torch.tensor(TOKENS)).logits.detach()
  np.testing.assert_allclose(logits(root / 'run'), wanted, atol=1e-3)
  model.save_pretrained(tmp_path)
  run, task, params = tiny_models.imported(tmp_path)
  np.testing.assert_allclose(
    task.logits(assembly.with_frozen(run, task, None, params), TOKENS),
    wanted,
    atol=1e-3,
  )


@pytest.mark.parametrize('root', [False], indirect=True)
class TestOneBase:
  def test_an_adapter_outlives_the_runs_that_it_came_from(self, root, tmp_path):
    shutil.copytree(root / 'run', root / 'first')
    targets = 'v_proj,q_proj,k_proj,o_proj,up_proj,gate_proj,down_proj'
    train(
      root,
      'second',
      'first',
      steps=4,
      model__scan=True,
      lora__targets=targets,
      lora__alpha=16.0,
    )
    shutil.rmtree(root / 'first')
    export.export(root / 'second', tmp_path, adapter=True)
    config = json.loads((tmp_path / 'adapter_config.json').read_text())
    assert config['base_model_name_or_path'] == str(root / 'base')

  @pytest.mark.parametrize(
    'change',
    [
      {'use_dora': True},
      {'r': 4},
      {'init_lora_weights': 'pissa'},
      {'trainable_token_indices': None},
    ],
  )
  def test_another_kind_of_adapter_is_refused(self, root, tmp_path, change):
    path = (
      shutil.copytree(root / 'adapter', tmp_path / 'a') / 'adapter_config.json'
    )
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    with pytest.raises(UserError, match='a plain LoRA adapter'):
      tiny_models.imported(path.parent)

  def test_evaluate_reads_all_of_an_unseen_file(self, root, tmp_path, capsys):
    def tokens(copies):
      path = lora_test.write_rows(
        tmp_path / f'{copies}.jsonl', lora_test.ROWS * copies
      )
      return evaluate.evaluate(root / 'run', data=path, tokens=0)['tokens']

    assert tokens(30) == 30 * tokens(1) > 0
    assert 'training on' not in capsys.readouterr().err

  def test_advice_names_only_what_would_help(self, root):
    run = serialization.load(root / 'run')
    trainer = assembly.make_trainer(run, assembly.make_task(run), 2)
    assert (
      device_memory.advice(run, trainer, 1)
      == 'use fewer islands, or set lora.base_dtype=bfloat16, or raise mesh.fsdp'
    )
    advice = device_memory.advice(run, trainer, 2**30)
    assert 'remat=True' in advice and 'accumulate' not in advice


@pytest.mark.parametrize('remat', [False, True])
def test_a_scan_does_not_copy_the_base(remat):
  model = ModelOptions(
    width=256, depth=16, scan=True, remat=remat, window=2, global_interval=2
  )
  task = LanguageModelTask(
    model, DataOptions(sequence=4), 0, lora=LoraOptions(rank=1)
  )
  trainer = assembly.make_trainer(
    config_lib.resolve(tiny_models.config()), task
  )
  memory = (
    trainer.train_step.trace({'tokens': np.zeros((2, 5), np.int32)})
    .lower()
    .compile()
    .memory_analysis()
  )
  assert memory.temp_size_in_bytes < 0.3 * memory.argument_size_in_bytes


def test_a_flag_chooses_between_steps_and_epochs():
  config = tiny_models.config(data__epochs=2.0)
  assert [
    config_lib.resolve(config, flags=[x]).data.epochs
    for x in ('steps', 'data.epochs')
  ] == [0, 2]
  with pytest.raises(UserError, match='also steps'):
    config_lib.resolve(config)
