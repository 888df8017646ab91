"""Training, sampling and export agree on the tokens that begin and end a document."""

import json

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.config.builtin import tiny
from diloco_jax.data.text.inputs import messages
from diloco_jax.errors import UserError

tokenizers = pytest.importorskip('tokenizers')
BEGIN, END = '<|begin_of_text|>', '<|end_of_text|>'


@pytest.fixture
def config(tmp_path):
  """Its token file has a begin token before each document, and no end token."""
  vocabulary = {BEGIN: 0, END: 1, **{f'w{k}': k for k in range(2, 9)}}
  made = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, 'w2'))
  made.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
  made.add_special_tokens([BEGIN, END])
  made.post_processor = tokenizers.processors.TemplateProcessing(
    f'{BEGIN} $A', special_tokens=[(BEGIN, 0)]
  )
  made.save(str(tmp_path / 'tokenizer.json'))
  np.save(tmp_path / 'train.npy', np.tile([0, 3, 4, 5], 2000))
  config = tiny.get_config()
  config.data.path = str(tmp_path / 'train.npy')
  config.data.tokenizer = str(tmp_path / 'tokenizer.json')
  config.metrics.final_eval_tokens = 64
  return config


@pytest.mark.integration
def test_documents_that_only_have_a_begin_token(config, tmp_path):
  run, out = tmp_path / 'run', tmp_path / 'model'
  config.data.mask_documents = True
  with pytest.raises(
    UserError, match=r'nothing would be masked.*data\.end_token'
  ):
    diloco_jax.run(None, config, 'virtual', run)
  config.data.end_token = 0
  diloco_jax.run(None, config, 'virtual', run)
  assert diloco_jax.load(run).task.prefix == [0]
  assert main.main(['', 'export', f'--workdir={run}', f'--out={out}']) == 0
  exported = tokenizers.Tokenizer.from_file(str(out / 'tokenizer.json'))
  assert exported.encode('w3 w4').ids == [0, 3, 4]


@pytest.mark.integration
def test_a_byte_model_draws_an_end_token_beyond_the_bytes(tmp_path):
  path = tmp_path / 'texts.jsonl'
  path.write_text((json.dumps({'text': 'abcde'}) + '\n') * 2000)
  config = tiny.get_config()
  config.model.vocab, config.data.path, config.data.end_token = (
    384,
    str(path),
    256,
  )
  config.steps, config.inner.lr, config.metrics.final_eval_tokens = 80, 0.03, 64
  diloco_jax.run(None, config, 'virtual', tmp_path / 'run')
  task, params = diloco_jax.load(tmp_path / 'run')
  assert (
    task.generate(
      params, 'ab', 12, jax.random.key(0), temperature=0, stop_at_end=True
    )
    == 'abcde'
  )


@pytest.mark.parametrize(
  ('fields', 'weight'),
  [
    ({'content': None}, 0),
    ({'content': ''}, 1),
    ({'content': None, 'reasoning_content': 'No answer is needed.'}, 1),
  ],
)
def test_a_missing_answer_is_not_trained_on(fields, weight):
  message = messages.read({'role': 'assistant', **fields}, 'line 1')
  assert message.get('weight', 1) == weight
