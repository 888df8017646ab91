"""Tokenizer folders against `transformers`; needs the extra `reference`."""

import functools
import io
import json

import pytest
import sentencepiece
import tokenizers
from tokenizers import decoders
from tokenizers import models
from tokenizers import normalizers
from tokenizers import pre_tokenizers
from tokenizers import processors
from tokenizers import trainers

from diloco_jax.data.text import tokenizer
from tests.data import chat_styles

pytestmark = [
  pytest.mark.slow,
  pytest.mark.untimed,
  pytest.mark.filterwarnings('default'),
]
SMOLLM2 = 'HuggingFaceTB/SmolLM2-135M-Instruct'
TEXTS = (
  '',
  'the sea carries every boat',
  ' the sea',
  '  the   sea  ',
  'the sea?\n\n\nboat\tharbor\n',
  "it's 111 or 1074, 37",
  'café über 海 😀',
  'cafe\u0301 ﬁ',
  '<s>the sea</s>boat <s> a </s> <unk>',
  'a<|endoftext|>the <|endoftext|> sea',
  '<|im_start|>user\nthe sea<|im_end|>\n<|im_start|> a boat <|im_end|> the',
  'the<tool>sea <tool> a <pad>boat',
  'a  1\n\n2. the   3',
)
SIZE = 330  # of every vocabulary here, before tokens are added
START, STOP, END = '<|im_start|>', '<|im_end|>', '<|endoftext|>'
GENERIC = 'PreTrainedTokenizerFast'


@functools.cache
def pieces(**settings):
  """A sentencepiece model, by default with the settings of Llama 2."""
  defaults = dict(
    model_type='bpe',
    normalization_rule_name='identity',
    remove_extra_whitespaces=False,
    allow_whitespace_only_pieces=True,
  )
  file = io.BytesIO()
  sentencepiece.SentencePieceTrainer.train(
    sentence_iterator=iter(chat_styles.corpus()),
    model_writer=file,
    vocab_size=SIZE,
    byte_fallback=True,
    num_threads=1,
    minloglevel=2,
    **defaults | settings,
  )
  return file.getvalue()


def serialized(made, begin, added):
  assert made.get_vocab_size() == SIZE
  made.add_special_tokens(list(added))
  if begin:
    made.post_processor = processors.TemplateProcessing(
      single=[begin, '$A'], special_tokens=[(begin, made.token_to_id(begin))]
    )
  return made.to_str().encode()


@functools.cache
def byte_level(begin=None, added=(), trims=False):
  made = tokenizers.Tokenizer(models.BPE())
  made.pre_tokenizer = pre_tokenizers.ByteLevel(False, use_regex=False)
  trainer = trainers.BpeTrainer(
    vocab_size=SIZE,
    special_tokens=[END, '<s>', '</s>'],
    initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
    show_progress=False,
  )
  # With these merges, each way of splitting words gives different tokens.
  extra = ['111', '37', '?\n\n', '   '] * 300
  made.train_from_iterator([*chat_styles.WORDS * 9, *extra], trainer)
  made.pre_tokenizer = pre_tokenizers.Sequence(
    [pre_tokenizers.Digits(True), pre_tokenizers.ByteLevel(False)]
  )
  made.decoder = decoders.ByteLevel()
  if trims:
    made.post_processor = processors.ByteLevel()
  return serialized(made, begin, added)


@functools.cache
def metaspace(begin='<s>', added=(), prepends=False):
  """`pieces()` as a tokenizer.json; old files prepend in the normalizer."""
  model = sentencepiece.SentencePieceProcessor(model_proto=pieces())
  vocab = {model.id_to_piece(i): i for i in range(SIZE)}
  splits = ((x[:i], x[i:]) for x in vocab for i in range(1, len(x)))
  merges = [(a, b) for a, b in splits if a in vocab and b in vocab]
  made = tokenizers.Tokenizer(
    models.BPE(vocab, merges, unk_token='<unk>', byte_fallback=True)
  )
  if prepends:
    made.normalizer = normalizers.Sequence(
      [normalizers.Prepend('▁'), normalizers.Replace(' ', '▁')]
    )
  else:
    made.pre_tokenizer = pre_tokenizers.Metaspace('▁', 'first', split=False)
  return serialized(made, begin, ('<unk>', '<s>', '</s>', *added))


def token(content, **flags):
  plain = dict(lstrip=False, rstrip=False, normalized=False, single_word=False)
  return dict(content=content, **plain | flags)


def declared(*contents, first=SIZE, **flags):
  """Entries of added_tokens_decoder."""
  flags = dict(special=True) | flags
  return {str(i): token(x, **flags) for i, x in enumerate(contents, first)}


def folder(main, kind, model_type, files=None, **config):
  """Returns the content of each file by its name."""
  name = 'tokenizer.json' if main.startswith(b'{') else 'tokenizer.model'
  found = {name: main, **(files or {})}
  if kind:
    config['tokenizer_class'] = kind
  if config:
    found['tokenizer_config.json'] = config
  if model_type:
    found['config.json'] = dict(model_type=model_type)
  return found


def sentencepiece_folders():
  added = {'added_tokens.json': {START: SIZE, STOP: SIZE + 1}}
  control = declared('<unk>', '<s>', '</s>', first=0)
  chat = dict(
    eos_token=STOP, added_tokens_decoder=control | declared(START, STOP)
  )
  for model_type in ('llama', 'mistral'):
    make = functools.partial(folder, pieces(), 'LlamaTokenizer', model_type)
    cases = {
      'bare': folder(pieces(), None, model_type),
      'defaults': make(),
      'begin': make(add_bos_token=True),
      'no_begin': make(add_bos_token=False),
      'begin_and_end': make(add_bos_token=True, add_eos_token=True),
      'other_begin': make(add_bos_token=True, bos_token=START, **chat),
      'no_prefix_space': make(add_bos_token=True, add_prefix_space=False),
    }
    make = functools.partial(make, add_bos_token=True)
    cases |= {
      'added_file': make(added, eos_token=STOP),
      'added_decoder': make(**chat),
      'added_both': make(added, **chat),
      'added_file_and_empty_decoder': make(added, added_tokens_decoder={}),
      'legacy': make(legacy=True, **chat),
      'not_legacy': make(legacy=False, **chat),
      'normalized': make(
        added_tokens_decoder=declared('<tool>', special=False, normalized=True)
      ),
      'strips': make(
        added_tokens_decoder=declared(START, STOP, lstrip=True, rstrip=True)
      ),
      'new_pad': make(pad_token='<pad>'),
    }
    for name, settings in dict(
      user_defined=dict(user_defined_symbols='<tool>'),
      control=dict(control_symbols=f'{START},{STOP}'),
      nfkc=dict(
        normalization_rule_name='nmt_nfkc', remove_extra_whitespaces=True
      ),
      no_dummy_prefix=dict(add_dummy_prefix=False),
    ).items():
      cases[name] = make() | {'tokenizer.model': pieces(**settings)}
    for name, files in cases.items():
      yield f'pieces-{model_type}-{name}', files
  yield 'pieces-generic', folder(pieces(), GENERIC, 'llama', **chat)
  yield 'pieces-no_model', folder(pieces(), 'LlamaTokenizer', None, **chat)


def class_folders():
  for model_type in (None, 'llama', 'mistral', 'qwen2', 'qwen3', 'smollm3'):
    for kind in (
      None,
      GENERIC,
      'GPT2Tokenizer',
      'Qwen2Tokenizer',
      'LlamaTokenizerFast',
    ):
      main = byte_level(added=(START, STOP))
      files = folder(main, kind, model_type, eos_token=STOP)
      yield f'class-bytes-{model_type}-{kind}', files
  for model_type in ('llama', 'mistral'):
    for kind in (None, GENERIC, 'LlamaTokenizer'):
      for name, config in dict(
        defaults={},
        legacy=dict(legacy=True),
        no_prefix_space=dict(legacy=False, add_prefix_space=False),
      ).items():
        for age, prepends in (('old', True), ('new', False)):
          main = metaspace(prepends=prepends)
          files = folder(main, kind, model_type, eos_token='</s>', **config)
          yield f'class-{age}_metaspace-{model_type}-{kind}-{name}', files
  for kind in (GENERIC, 'GPT2Tokenizer', 'Qwen2Tokenizer'):
    files = folder(
      byte_level(), kind, 'llama', eos_token=END, add_prefix_space=True
    )
    yield f'class-prefix_space-{kind}', files


def declaration_folders():
  added = {'added_tokens.json': {START: SIZE, STOP: SIZE + 1}}
  mapped = {'special_tokens_map.json': dict(eos_token=token('<s>'))}
  extra = {'special_tokens_map.json': dict(additional_special_tokens=[START])}
  for kind, model_type, main in (
    (GENERIC, 'llama', byte_level),
    ('Qwen2Tokenizer', 'qwen2', byte_level),
    ('LlamaTokenizer', 'llama', metaspace),
  ):
    bare = functools.partial(folder, main(), kind, model_type)
    make = functools.partial(bare, eos_token='</s>')
    chat = functools.partial(
      folder, main(added=(START, STOP)), kind, model_type
    )
    cases = {
      'no_end': bare(),
      'null_end': bare(eos_token=None),
      'new_end': bare(eos_token=STOP),
      'typed_end': bare(eos_token=token('<s>', __type='AddedToken')),
      'new_named': make(
        pad_token='<pad>', bos_token=START, tool_token='<tool>'
      ),
      'decoder': make(added_tokens_decoder=declared(START, STOP)),
      'decoder_gap': make(added_tokens_decoder=declared(STOP, first=SIZE + 5)),
      'decoder_strips': chat(
        eos_token=STOP, added_tokens_decoder=declared(START, STOP, rstrip=True)
      ),
      'decoder_omits': chat(eos_token='</s>', added_tokens_decoder={}),
      'added_file': make(added),
      'added_file_and_decoder': make(
        added, added_tokens_decoder=declared('<tool>')
      ),
      'additional': make(additional_special_tokens=[STOP, START]),
      'extra_list': make(extra_special_tokens=[STOP, START]),
      'extra_dict': make(extra_special_tokens=dict(tool_token='<tool>')),
      'map_alone': bare(mapped),
      'map_disagrees': make(mapped),
      'map_and_decoder': make(mapped, added_tokens_decoder=declared(START)),
      'map_additional': make(extra),
      'split_special': chat(eos_token=STOP, split_special_tokens=True),
    }
    for begin in (None, '<s>'):
      for flag in (False, True):
        files = make(bos_token='<s>', add_bos_token=flag, add_eos_token=flag)
        files['tokenizer.json'] = main(begin=begin)
        cases[f'processor_{bool(begin)}-flag_{flag}'] = files
    for name, files in cases.items():
      yield f'declared-{kind}-{name}', files
  named = dict(bos_token='<s>', eos_token='</s>', add_bos_token=True)
  main = byte_level(trims=True)
  yield 'declared-byte_processor', folder(main, GENERIC, 'llama', **named)
  both = {'tokenizer.model': pieces()}
  files = folder(
    metaspace(begin=None), 'LlamaTokenizer', 'llama', both, **named
  )
  yield 'declared-both_main_files', files


FOLDERS = dict(
  (*sentencepiece_folders(), *class_folders(), *declaration_folders())
)


def write(path, files):
  path.mkdir()
  for name, content in files.items():
    raw = (
      content if isinstance(content, bytes) else json.dumps(content).encode()
    )
    (path / name).write_bytes(raw)
  return str(path)


def reference(source):
  return pytest.importorskip('transformers').AutoTokenizer.from_pretrained(
    source
  )


def differences(path, theirs):
  """Returns (ours, theirs) for everything that is not the same."""
  ours = tokenizer.load(path)
  probe = theirs('a', return_special_tokens_mask=True)
  begin = probe['input_ids'][: probe['special_tokens_mask'].index(0)]
  pairs = dict(
    prefix=(tokenizer.prefix(ours), begin),
    size=(ours.size, max(theirs.get_vocab().values()) + 1),
  )
  # Where the folder names no end token, a well-known one may end documents.
  if theirs.eos_token_id is not None:
    pairs['end'] = ours.end, theirs.eos_token_id
  for text in TEXTS:
    wanted = theirs(text, add_special_tokens=False)['input_ids']
    pairs[text] = list(ours.encode([text])[0]), wanted
  return {name: (a, b) for name, (a, b) in pairs.items() if a != b}


@pytest.mark.parametrize('name', FOLDERS)
def test_published_folders(tmp_path, name):
  path = write(tmp_path / 'model', FOLDERS[name])
  assert not differences(path, reference(path))


@pytest.mark.parametrize(
  'name', [x for x in FOLDERS if x.startswith('pieces') or 'flag' in x]
)
def test_folders_saved_by_transformers(tmp_path, name):
  files = FOLDERS[name]
  model = {k: x for k, x in files.items() if k == 'config.json'}
  path = write(tmp_path / 'saved', model)
  reference(write(tmp_path / 'model', files)).save_pretrained(path)
  assert not differences(path, reference(path))


@pytest.mark.parametrize('style', chat_styles.STYLES)
def test_chat_styles(tmp_path, style):
  chat_styles.write_tokenizer(tmp_path, style)
  assert not differences(str(tmp_path), reference(tmp_path))


def test_smollm2():
  assert not differences(f'hf:{SMOLLM2}', reference(SMOLLM2))
