"""Published configurations and folder layouts survive import and export."""

import contextlib
import shutil

import jax
import numpy as np
import pytest
import safetensors.numpy

from diloco_jax import algorithm
from diloco_jax import config as config_lib
from diloco_jax.cli.subcommands import export
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub
from diloco_jax.models import lora
from diloco_jax.models.pretrained import weights
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.saved_models import warm_start
from diloco_jax.storage import parameters
from tests.models.pretrained import published_configs
from tests.models.pretrained import tiny_models

pytestmark = pytest.mark.integration

# These keys cannot change inference or serving.
IGNORED = (
  '_name_or_path',  # It is the folder's name.
  'is_llama_config',  # Only the library that trained SmolLM2 reads it.
  'rope_interleaved',  # The same holds here, and True is refused on import.
  'max_window_layers',  # It only determines layer_types, which is compared.
  'sliding_window_pattern',  # The same holds for this key.
)
IMAGE = '<image_soft_token>'


def write_tokenizer(folder, begin, end, words=(), added=()):
  """Writes JSON directly, because `tokenizers` lists the gaps when it saves."""
  special = {'<end>': end, **dict(added)}
  processor = None
  if begin is not None:
    special['<begin>'] = begin
    parts = [
      {'SpecialToken': dict(id='<begin>', type_id=0)},
      {'Sequence': dict(id='A', type_id=0)},
    ]
    token = dict(id='<begin>', ids=[begin], tokens=['<begin>'])
    processor = dict(
      type='TemplateProcessing', single=parts, pair=parts,
      special_tokens={'<begin>': token},
    )  # fmt: skip
  off = dict.fromkeys(('single_word', 'lstrip', 'rstrip', 'normalized'), False)
  vocab = {'?': 3, 'a': 4, **dict(words), **special}
  made = dict(
    model=dict(type='WordLevel', vocab=vocab, unk_token='?'),
    pre_tokenizer=dict(type='WhitespaceSplit'),
    post_processor=processor,
    added_tokens=[
      dict(off, id=k, content=x, special=True) for x, k in special.items()
    ],
  )
  hub.write_json(folder / 'tokenizer.json', made)
  hub.write_json(
    folder / 'tokenizer_config.json',
    dict(tokenizer_class='PreTrainedTokenizerFast', eos_token='<end>'),
  )


def resolved(folder):
  """Returns the language model's configuration as `transformers` sees it."""
  whole = pytest.importorskip('transformers').AutoConfig.from_pretrained(folder)
  text = whole.get_text_config()
  values = text.to_dict()
  if text is not whole:
    # Loading and generation prefer these keys of the outer configuration.
    outer = whole.to_dict()
    values |= {k: outer[k] for k in ('dtype', 'eos_token_id') if outer.get(k)}
    values['architectures'] = ['Gemma3ForCausalLM']
  # Some families leave this default to their attention layer.
  values.setdefault('head_dim', text.hidden_size // text.num_attention_heads)
  return {key: x for key, x in values.items() if key not in IGNORED}


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.filterwarnings('default')
@pytest.mark.parametrize('name', published_configs.CONFIGS)
def test_an_export_has_the_published_config(tmp_path, monkeypatch, name):
  monkeypatch.setattr(export, '_trained', lambda *_: {})
  monkeypatch.setattr(weights, 'write', lambda *_: None)
  base, workdir, out = (tmp_path / x for x in ('base', 'run', 'out'))
  base.mkdir()
  workdir.mkdir()
  published = published_configs.CONFIGS[name]
  hub.write_json(base / 'config.json', published)
  write_tokenizer(base, *published_configs.special_ids(name))
  run = config_lib.resolve(tiny_models.config(base))
  warm_start.record(run, workdir)
  serialization.save(run, workdir)
  export.export(workdir, out, published['torch_dtype'])
  assert resolved(out) == resolved(base)


def test_an_added_token_beyond_the_vocabulary_is_refused_only_in_data(tmp_path):
  base = tiny_models.write(tmp_path / 'base')
  write_tokenizer(base, 1, 2, added={IMAGE: 320})

  def batch(name, text):
    (tmp_path / name).write_text(text * 2000)
    config = tiny_models.config(base, data__path=str(tmp_path / name))
    task = assembly.make_task(config_lib.resolve(config))
    return next(task.batches('test', None))

  assert batch('plain.txt', 'a a a\n\n')['tokens'].max() == 4
  with pytest.raises(UserError, match='token 320'):
    batch('image.txt', f'a {IMAGE} a\n\n')


@pytest.mark.parametrize('has_weights', [False, True])
def test_an_adapter_beside_the_files_of_a_model(tmp_path, has_weights):
  base, folder = tiny_models.write(tmp_path / 'base'), tmp_path / 'tuned'
  shutil.copytree(base, folder)
  rng, key = np.random.default_rng(0), 'base_model.model.model.layers'
  a, b = (rng.random(x, np.float32) for x in ((2, 24), (32, 2)))
  tensors = {
    f'{key}.{layer}.self_attn.q_proj.lora_{name}.weight': x
    for layer in (0, 1)
    for name, x in (('A', a), ('B', b))
  }
  safetensors.numpy.save_file(tensors, folder / 'adapter_model.safetensors')
  config = dict(
    peft_type='LORA', r=2, lora_alpha=2, target_modules=['q_proj'],
    base_model_name_or_path=str(base),
  )  # fmt: skip
  hub.write_json(folder / 'adapter_config.json', config)
  if has_weights:
    with pytest.raises(UserError, match='an adapter beside weights'):
      tiny_models.imported(folder)
    run, task, params = tiny_models.imported(folder, lora__adapter=str(folder))
  else:
    (folder / 'model.safetensors').unlink()
    run, task, params = tiny_models.imported(folder)
  assert run.init_from == str(folder if has_weights else base)
  params = assembly.with_frozen(run, task, None, params)
  names, leaves = algorithm.leaf_names(params), jax.tree.leaves(params)
  factors = lora.factors(dict(zip(names, leaves, strict=True)))
  assert len(factors) == 2
  for down, up in factors.values():
    np.testing.assert_allclose(task.lora.scale * up @ down.T, b @ a, rtol=1e-5)


@pytest.mark.parametrize('tokens', ['', '2'])
def test_an_adapter_with_token_rows_warns_about_vllm(tmp_path, capsys, tokens):
  base, workdir = tiny_models.write(tmp_path / 'base'), tmp_path / 'run'
  task, _ = tiny_models.untrained_run(
    workdir, base, lora__rank=2, lora__tokens=tokens
  )
  frozen = assembly.frozen_params(serialization.load(workdir), task, None)
  parameters.save(RunDir(workdir).frozen, frozen)
  export.export(workdir, tmp_path / 'out', adapter=True)
  has_rows = any('tokens' in x for x in tiny_models.read(tmp_path / 'out'))
  assert ('vLLM' in capsys.readouterr().err) == has_rows == bool(tokens)


@pytest.mark.parametrize('is_gemma', [False, True])
def test_only_gemma_is_refused_in_float16(tmp_path, is_gemma):
  tiny_models.untrained_run(
    tmp_path / 'run', model__gemma_layers=is_gemma, model__qk_norm=True,
    model__tie_embeddings=True, model__width=16, model__heads=2, model__depth=1,
  )  # fmt: skip
  export.export(tmp_path / 'run', tmp_path / 'wide', 'bfloat16')
  refused = pytest.raises(UserError, match='activations overflow')
  with refused if is_gemma else contextlib.nullcontext():
    export.export(tmp_path / 'run', tmp_path / 'half', 'float16')
  assert (tmp_path / 'half').exists() != is_gemma
