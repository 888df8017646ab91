"""Tokenizers by file, and corpora as tokens."""

import os
import pathlib
from unittest import mock

from absl.testing import absltest
import numpy as np
import sentencepiece
import tokenizers
from tokenizers import decoders
from tokenizers import models
from tokenizers import pre_tokenizers
from tokenizers import trainers

from diloco_jax.data import samples
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import UserError
from diloco_jax.migrations import whole_corpus

END = '<|endoftext|>'
TEXTS = [f'hello world {i}, hello ü there' for i in range(300)]


def byte_pairs(path):
  made = tokenizers.Tokenizer(models.BPE())
  made.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
  made.decoder = decoders.ByteLevel()
  trainer = trainers.BpeTrainer(
    vocab_size=300,
    special_tokens=[END],
    initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
    show_progress=False,
  )
  made.train_from_iterator(TEXTS, trainer)
  made.save(str(path))
  return str(path)


def pieces(folder):
  text = folder / 'for_pieces.txt'
  text.write_text('\n'.join(TEXTS))
  sentencepiece.SentencePieceTrainer.train(
    input=str(text),
    model_prefix=str(folder / 'pieces'),
    vocab_size=290,
    byte_fallback=True,
    hard_vocab_limit=False,
    minloglevel=2,
  )
  return str(folder / 'pieces.model')


class TokenizerTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.folder = pathlib.Path(self.create_tempdir().full_path)
    cache = {'XDG_CACHE_HOME': str(self.folder / 'cache')}
    self.enter_context(mock.patch.dict(os.environ, cache))

  def test_text_comes_back(self):
    for path in ('', byte_pairs(self.folder / 'a.json'), pieces(self.folder)):
      with self.subTest(path):
        known = tokenizer.load(path)
        for text, tokens in zip(TEXTS, known.encode(TEXTS), strict=True):
          self.assertEqual(known.decode(tokens), text)
          self.assertBetween(min(tokens), 0, known.size - 1)
          self.assertLess(max(tokens), known.size)
          self.assertNotIn(known.end, list(tokens))

  def test_documents_are_packed_with_an_end_after_each(self):
    path = byte_pairs(self.folder / 'a.json')
    texts = self.folder / 'texts'
    texts.mkdir()
    for number, text in enumerate(TEXTS):
      (texts / f'{number}.txt').write_text(text)
    known = tokenizer.load(path)
    plain = whole_corpus.load(str(texts))
    loaded = whole_corpus.load(str(texts), path)
    for split in ('train', 'test'):
      tokens = getattr(loaded, split)
      self.assertEqual(tokens.dtype, np.uint16)
      (ends,) = np.nonzero(tokens == known.end)
      found = [known.decode(x) for x in np.split(tokens, ends + 1)]
      self.assertEqual(found.pop(), '')
      found = [text.removesuffix(END) for text in found]
      self.assertContainsSubset(found, TEXTS)
      joined = getattr(plain, split).tobytes().decode()
      self.assertEqual(''.join(found), joined)
    # Whoever comes next maps the same file, and so do data workers.
    whole_corpus.load.cache_clear()
    with mock.patch.object(known, 'encode', side_effect=AssertionError):
      again = whole_corpus.load(str(texts), path)
    np.testing.assert_array_equal(again.train, loaded.train)
    remake, arguments = samples.Windows(again.train, 8).__reduce__()
    self.assertLess(len(str(arguments)), 300)
    np.testing.assert_array_equal(remake(*arguments)[3], again.train[24:33])

  def test_one_long_text_has_both_splits_and_a_cache_is_no_must(self):
    path = byte_pairs(self.folder / 'a.json')
    text = self.folder / 'text.txt'
    text.write_text(' '.join(TEXTS))
    (self.folder / 'cache').touch()  # no folder can be made there
    loaded = whole_corpus.load(str(text), path)
    both = np.concatenate([loaded.train, loaded.test])
    self.assertEqual(tokenizer.load(path).decode(both[:-1]), ' '.join(TEXTS))
    self.assertAlmostEqual(loaded.test.size / both.size, 0.04, places=2)

  def test_mistakes_are_told_in_a_line(self):
    for name in ('text.txt', 'wrong.json', 'wrong.model'):
      (self.folder / name).write_text('{}')
    for name in ('missing.json', 'text.txt', 'wrong.json', 'wrong.model'):
      path = str(self.folder / name)
      with self.assertRaises(UserError) as caught:
        tokenizer.load(path)
      (problem,) = caught.exception.problems
      self.assertEqual(problem.where, f'data.tokenizer={path}')

  def test_the_vocabulary_must_hold_every_token(self):
    path = byte_pairs(self.folder / 'a.json')
    size = tokenizer.load(path).size
    tokenizer.check_vocabulary(path, size)
    with self.assertRaisesRegex(UserError, f'model.vocab.*at least {size}:'):
      tokenizer.check_vocabulary(path, size - 1)


if __name__ == '__main__':
  absltest.main()
