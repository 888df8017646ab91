"""LoRA on chat data, from a checkpoint to its exports."""

import importlib.util
import io
import json
import shutil

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.cli import dispatch
from diloco_jax.cli.subcommands import export
from diloco_jax.config import serialization
from diloco_jax.config import unused
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.tasks.language_model import LanguageModelTask
from tests.models.pretrained import tiny_models

pytestmark = pytest.mark.integration

TEMPLATE = (
  '{{ bos_token }}{% for x in messages %}{{ x.role[0] }}:{{ x.content }}'
  '{{ eos_token }}{% endfor %}{% if add_generation_prompt %}a:{% endif %}'
)
GENERATION = {'eos_token_id': [0, tiny_models.END], 'temperature': 0.6}
ROWS = [
  {'prompt': 'sea', 'completion': 'up'},
  {'prompt': 'boat', 'completion': 'down'},
]


def write_rows(path, rows):
  path.write_text(''.join(json.dumps(x) + '\n' for x in rows))
  return str(path)


def write_base(folder, name='llama3'):
  tiny_models.write(folder, name, dtype=np.dtype(tiny_models.DTYPES[name]).name)
  (folder / 'chat_template.jinja').write_text(TEMPLATE)
  (folder / 'generation_config.json').write_text(json.dumps(GENERATION))
  return folder


def settings(root, base='base', **more):
  path = str(root / 'train.jsonl')
  defaults = dict(
    steps=120, lora__rank=8, inner__lr=0.02, data__path=path,
    data__eval_path=str(root / 'test.jsonl'), data__sequence=32,
    metrics__status_port=-1, sync__period=4,
    sync__overlap=1, launch__step_floor_ms=5,
  )  # fmt: skip
  return tiny_models.config(root / base, **defaults | more)


def train(config, **more):
  task = assembly.make_task(config_lib.resolve(config))
  return diloco_jax.run(task, config, **more)


@pytest.fixture(scope='module')
def root(tmp_path_factory):
  """Holds `base`, and `run`, which has learned to answer ROWS."""
  folder = tmp_path_factory.mktemp('lora')
  write_base(folder / 'base')
  write_rows(folder / 'train.jsonl', ROWS * 100)
  write_rows(folder / 'test.jsonl', ROWS * 2)
  summary = train(settings(folder), workdir=folder / 'run').summary
  assert summary['status'] == 'ok' and summary['eval_accuracy'] == 1
  return folder


def test_only_adapters_are_exchanged_and_the_base_stays_narrow(root):
  run = serialization.load(root / 'run')
  task, params = diloco_jax.load(root / 'run')
  exchanged = jax.tree.leaves(assembly.param_shapes(task, run.seed))
  assert len(exchanged) == 2 * 7
  assert {(x.shape[1], x.dtype.name) for x in exchanged} == {(8, 'float32')}
  types = [x.dtype.name for x in jax.tree.leaves(params)]
  assert types.count('bfloat16') == len(tiny_models.tensors('llama3'))


def test_a_merged_export_has_the_logits_and_the_files(root, tmp_path):
  export.export(root / 'run', tmp_path / 'out')
  task, params = diloco_jax.load(root / 'run')
  wanted = task.logits(params, tiny_models.TOKENS)
  for folder, is_same in (tmp_path / 'out', True), (root / 'base', False):
    _, plain, values = tiny_models.imported(folder)
    got = plain.logits(values, tiny_models.TOKENS)
    assert np.allclose(got, wanted, atol=1e-3) == is_same
  assert (tmp_path / 'out' / 'chat_template.jinja').read_text() == TEMPLATE
  stored = (tmp_path / 'out' / 'generation_config.json').read_text()
  assert json.loads(stored) == GENERATION


def test_sample_holds_a_conversation(root, capsys, monkeypatch):
  words = [f'--workdir={root / "run"}', '--chat', '--temperature=0']
  assert dispatch.run('sample', [*words, '--prompt=boat']) == 0
  assert capsys.readouterr().out == 'down\n'
  monkeypatch.setattr('sys.stdin', io.StringIO('sea\nboat\n'))
  assert dispatch.run('sample', [*words, '--tokens=4']) == 0
  assert capsys.readouterr().out.startswith('up\n')


def test_tokenize_shows_the_supervised_part(root, capsys):
  words = [
    '--config=smollm2_135m_chat', f'--config.init_from={root / "base"}',
    f'--config.data.path={root / "train.jsonl"}', '--show=2',
    f'--config.data.eval_path={root / "test.jsonl"}',
    '--config.data.sequence=32',
  ]  # fmt: skip
  assert dispatch.run('tokenize', words) == 0
  shown = capsys.readouterr().out
  assert shown.count('⟦') == 2
  assert any(
    f'<begin>u:{x["prompt"]}<end>a:⟦{x["completion"]}<end>⟧' in shown
    for x in ROWS
  )


def test_an_island_with_another_base_is_refused(root, tmp_path):
  run = serialization.load(root / 'run')
  task = assembly.make_task(run)
  assert assembly.frozen_params(run, task, None) is not None
  weights = tiny_models.tensors('llama3')
  weights['model.norm.weight'][0] *= 2
  other = tiny_models.write(tmp_path / 'other', weights=weights)
  run = serialization.load(root / 'run')
  object.__setattr__(run, 'init_from', str(other))
  with pytest.raises(UserError, match='the frozen parameters in'):
    assembly.frozen_params(run, task, None)


def test_a_resume_and_a_new_run_continue_the_adapters(root, tmp_path):
  shutil.copytree(root / 'run', tmp_path / 'copy')
  config = settings(root, steps=124)
  resumed = train(config, workdir=tmp_path / 'copy')
  assert resumed.summary['eval_accuracy'] == 1
  config = settings(root, 'run', steps=4, inner__lr=1e-6)
  assert train(config).summary['eval_accuracy'] == 1


@pytest.mark.parametrize(
  ('more', 'cause'),
  [
    (dict(lora__targets='q_proj,query'), 'lora.targets'),
    (dict(init_from=''), 'without init_from'),
  ],
)
def test_settings_that_cannot_work_are_refused(root, more, cause):
  config = settings(root)
  config.update_from_flattened_dict(
    {key.replace('__', '.'): x for key, x in more.items()}
  )
  with pytest.raises(UserError, match=cause):
    config_lib.resolve(config)


def test_lora_settings_without_a_rank_are_reported(root):
  run = config_lib.resolve(settings(root, lora__rank=0, lora__alpha=8.0))
  assert any('lora.alpha' in x for x in unused.warnings(run))


def test_a_run_without_adapters_has_none_to_export(tmp_path):
  tiny_models.untrained_run(tmp_path / 'run', write_base(tmp_path / 'base'))
  with pytest.raises(UserError, match='--adapter'):
    export.export(tmp_path / 'run', tmp_path / 'out', adapter=True)
  assert not (tmp_path / 'out').exists()


class Sharpened(LanguageModelTask):
  def logits(self, params, tokens, *args, **kwargs):
    return 2 * super().logits(params, tokens, *args, **kwargs)


def test_another_model_than_the_exported_one_is_refused(tmp_path):
  base = write_base(tmp_path / 'base')
  task, _ = tiny_models.untrained_run(tmp_path / 'run', base)
  with pytest.raises(UserError, match='logits differ'):
    export._trained(Sharpened(task.model, task.data, 0), tmp_path / 'run', None)


def test_a_begin_or_end_token_in_a_text_is_not_doubled(tmp_path):
  texts = [f'<begin>the sea {k}<end>' for k in range(200)]
  path = write_rows(tmp_path / 'a.jsonl', [{'text': x} for x in texts])
  base = write_base(tmp_path / 'base')
  _, task, _ = tiny_models.imported(base, data__path=path)
  tokens = np.concatenate([x['tokens'] for x in task.batches('test', None)])
  assert tokenizer.prefix(tokenizer.load(str(base))) == [tiny_models.BEGIN]
  for token in tiny_models.BEGIN, tiny_models.END:
    assert np.any(tokens == token)
    assert not np.any((tokens[:, 1:] == token) & (tokens[:, :-1] == token))


@pytest.mark.slow
@pytest.mark.filterwarnings('default')
class TestReference:
  """Needs the extra `reference`."""

  @pytest.mark.parametrize(
    ('name', 'more'),
    [
      ('llama3', {}),
      ('qwen2', dict(lora__targets='v_proj,down_proj', lora__alpha=3.0)),
      ('smollm3', dict(model__scan=True, model__remat=True)),
    ],
  )
  def test_peft_and_transformers_give_our_logits(self, root, name, more):
    peft, torch = pytest.importorskip('peft'), pytest.importorskip('torch')
    from tests.models.pretrained import reference_test

    base = write_base(root / f'{name}_base', name)
    run, merged, adapter = (root / f'{name}_{k}' for k in range(3))
    config = settings(root, base.name, steps=12, **more)
    train(config, workdir=run, runtime='virtual')
    task, params = diloco_jax.load(run)
    export.export(run, merged)
    reference_test.assert_same_logits(task, params, merged)
    export.export(run, adapter, adapter=True)
    model = peft.AutoPeftModelForCausalLM.from_pretrained(
      adapter, dtype=torch.float32
    )
    ours, tokens = task.logits(params, tiny_models.TOKENS), tiny_models.TOKENS
    with torch.inference_mode():
      np.testing.assert_allclose(
        model(torch.tensor(tokens)).logits, ours, atol=1e-3
      )
      with model.disable_adapter():
        assert not np.allclose(
          model(torch.tensor(tokens)).logits, ours, atol=0.1
        )

  @pytest.mark.extended
  def test_the_harness_scores_an_export(self, root, tmp_path):
    if importlib.util.find_spec('lm_eval') is None:
      pytest.skip('lm_eval is not installed')
    from experiments.studies.chat import run as study

    export.export(root / 'run', tmp_path / 'out')
    wrong = [{'prompt': 'sea', 'completion': 'down'}]
    write_rows(tmp_path / 'test.jsonl', ROWS + ROWS[:1] + wrong)
    assert study.harness_score(tmp_path / 'out', tmp_path) == 0.75
