"""With `data.mask_documents`, packed documents are scored as if each were alone."""

import dataclasses
from unittest import mock

import jax
import numpy as np
import pytest

from diloco_jax.data.options import MaskedDataOptions
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import UserError
from diloco_jax.models.options import ModelOptions
from diloco_jax.tasks.language_model import LanguageModelTask
from diloco_jax.tasks.masked_language_model import MaskedLanguageModelTask

MODEL = ModelOptions(width=16, depth=1, heads=2)
DATA = MaskedDataOptions(mask_documents=True, end_token=10, chosen=1.0)
KEY = jax.random.key(0)


def loss_of_last(task, text, count=5):
  """Returns the training loss of the last tokens of a text."""
  tokens = np.frombuffer(text, np.uint8).astype(np.int32)[None]
  mask = np.arange(len(text) - 1)[None] >= len(text) - 1 - count
  params, state = task.init(KEY)
  loss = jax.jit(task.loss, static_argnums=4)
  return float(
    loss(params, state, {'tokens': tokens, 'mask': mask}, KEY, True)[0]
  )


@pytest.mark.integration
def test_a_document_is_predicted_as_at_the_start_of_a_sequence():
  task = LanguageModelTask(MODEL, DATA, 0)
  alone = loss_of_last(task, b'second')
  assert loss_of_last(task, b'first\nsecond') == pytest.approx(alone, abs=2e-6)
  unmasked = dataclasses.replace(DATA, mask_documents=False)
  together = loss_of_last(
    LanguageModelTask(MODEL, unmasked, 0), b'first\nsecond'
  )
  assert abs(together - alone) > 1e-4


def test_a_hidden_end_token_still_ends_its_document():
  task = MaskedLanguageModelTask(MODEL, DATA, 0)
  with mock.patch.object(
    task, 'hide', lambda x, key: (x + 100 * (x == 10), x > 0)
  ):
    first = loss_of_last(task, b'first\nsecond')
    assert loss_of_last(task, b'other\nsecond') == first
    assert loss_of_last(task, b'other second') != first


def test_the_end_token_is_by_default_the_tokenizers():
  task = LanguageModelTask(MODEL, dataclasses.replace(DATA, end_token=-1), 0)
  with mock.patch.object(tokenizer.Bytes, 'end', ord('.')):
    first = loss_of_last(task, b'first.second')
    assert loss_of_last(task, b'other.second') == first


@pytest.mark.parametrize(
  ('end', 'cause'), [(-1, 'set data.end_token'), (256, 'below model.vocab')]
)
def test_an_end_token_that_cannot_occur_is_an_error(end, cause):
  task = LanguageModelTask(MODEL, dataclasses.replace(DATA, end_token=end), 0)
  with pytest.raises(UserError, match=cause):
    task.prepare()
