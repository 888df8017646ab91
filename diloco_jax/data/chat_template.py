"""Renders conversations with a model's chat template, and finds the answers.

A conversation is rendered whole, because the rendering of its first turns need
not be a prefix of it. A second rendering has an invisible mark after the content
of each message. An answer then runs from the end of the assistant's header,
which follows the previous mark, to the end of turn that follows its own.
"""

from collections.abc import Callable, Mapping, Sequence
import datetime
import functools
import json
import os
import pathlib
import re
from typing import NamedTuple, NoReturn

import jinja2
import jinja2.ext
import jinja2.parser
import jinja2.sandbox
import numpy as np
from numpy.typing import NDArray

from diloco_jax.data import tokenizer as tokenizer_lib
from diloco_jax.data.inputs.base import Conversation
from diloco_jax.data.inputs.base import Message
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pretrained import files

FILE = 'chat_template.jinja'
# Unicode reserves these for internal use: they end a content, or bracket the
# output of a generation tag.
_MARK, _OPEN, _CLOSE = '\ufdd0', '\ufdd1', '\ufdd2'
_DIGITS = '\ufde0\ufde1\ufde2\ufde3\ufde4\ufde5\ufde6\ufde7\ufde8\ufde9'
_MARKS = re.compile(f'{_MARK}[{_DIGITS}]*{_MARK}|[{_OPEN}{_CLOSE}]')
_RESERVED = re.compile('[\ufdd0-\ufdef]')
# Islands that tokenize on different days must get the same tokens.
_TODAY = datetime.date(2026, 1, 1)

Span = tuple[int, int]
Encoded = tuple[NDArray[np.uint32], NDArray[np.bool_]]


class _Generation(jinja2.ext.Extension):
  """The tag `generation`, with which a template brackets the answers."""

  tags = {'generation'}  # noqa: RUF012

  def parse(self, parser: jinja2.parser.Parser) -> list[jinja2.nodes.Node]:  # type: ignore[override, unused-ignore]
    next(parser.stream)
    body = parser.parse_statements(('name:endgeneration',), drop_needle=True)
    first, last = (
      jinja2.nodes.Output([jinja2.nodes.TemplateData(x)])
      for x in (_OPEN, _CLOSE)
    )
    return [first, *body, last]


def _raise(message: str) -> NoReturn:
  raise jinja2.TemplateError(message)


def _compiled(source: str) -> jinja2.Template:
  """Compiles a template with the options and helpers that `transformers` has."""
  sandbox = jinja2.sandbox.ImmutableSandboxedEnvironment(
    trim_blocks=True,
    lstrip_blocks=True,
    extensions=[_Generation, jinja2.ext.loopcontrols],
  )
  sandbox.filters['tojson'] = functools.partial(json.dumps, ensure_ascii=False)
  helpers: dict[str, Callable[[str], str]] = {
    'raise_exception': _raise,
    'strftime_now': _TODAY.strftime,
  }
  return sandbox.from_string(source, helpers)


class _Marked(NamedTuple):
  """A rendering without its marks, and where they were."""

  text: str
  ends: dict[int, int]  # Of each message's content.
  tagged: list[Span]


def _with_mark(message: Message, index: int) -> Message:
  """The mark precedes trailing space, so that a template can still trim it."""
  content = str(message.get('content') or '')
  if not (core := content.rstrip()):
    return message
  number = ''.join(_DIGITS[int(x)] for x in str(index))
  return {
    **message,
    'content': f'{core}{_MARK}{number}{_MARK}{content[len(core) :]}',
  }


def _common_prefix(texts: list[str]) -> str:
  return os.path.commonprefix(texts)  # noqa: RUF071  # These are not paths.


def _unmarked(text: str) -> _Marked:
  ends, opened, tagged, removed = {}, [], [], 0
  for match in _MARKS.finditer(text):
    at, mark = match.start() - removed, match[0]
    removed += len(mark)
    if mark == _OPEN:
      opened.append(at)
    elif mark == _CLOSE:
      tagged.append((opened.pop(), at))
    else:
      ends[int(''.join(str(_DIGITS.index(x)) for x in mark[1:-1]))] = at
  return _Marked(_MARKS.sub('', text), ends, tagged)


class Template:
  """A chat template together with its tokenizer.

  Attributes:
    source: The text of the template.
    end_of_turn: The text that ends an answer.
  """

  def __init__(
    self,
    sources: Mapping[str, str],
    tokenizer: tokenizer_lib.Tokenizer,
    variables: Mapping[str, str],
    name: str,
  ):
    """Raises UserError if the template cannot render a simple conversation."""
    self.source = sources['default']
    self.tokenizer, self._variables, self._name = tokenizer, variables, name
    try:
      self._templates = {k: _compiled(x) for k, x in sources.items()}
    except jinja2.TemplateError as e:
      raise self._error(name, f'a template that does not compile ({e})') from e
    added = sorted(getattr(tokenizer, 'added', ()), key=len, reverse=True)
    self._added = re.compile('|'.join(map(re.escape, added)) or '(?!)')
    self._header, self.end_of_turn = self._probe()

  def _error(self, where: str, got: str, fix: str = '') -> UserError:
    return UserError([Problem(where, got[:400], '', fix)])

  def _render(
    self,
    messages: Sequence[Message],
    tools: object = None,
    *,
    where: str = '',
    prompts: bool = False,
  ) -> str:
    name = 'tool_use' if tools and 'tool_use' in self._templates else 'default'
    try:
      return self._templates[name].render(
        self._variables,
        messages=messages,
        tools=tools,
        documents=None,
        add_generation_prompt=prompts,
      )
    except Exception as e:  # A template may raise anything.
      got = f'a conversation that the chat template refuses ({e})'
      raise self._error(where or self._name, got) from e

  def _probe(self) -> tuple[str, str]:
    """Returns the text between a question and its answer, and the end of turn."""
    texts = 'Q1q', 'A2a', 'Q3q', 'A4a'
    turns: list[Message] = [
      {'role': role, 'content': text}
      for role, text in zip(('user', 'assistant') * 2, texts, strict=True)
    ]
    whole = _MARKS.sub('', self._render(turns))
    match = re.fullmatch('.*' + '(.*)'.join(texts) + '(.*)', whole, re.DOTALL)
    if match is None:
      got = 'a chat template that leaves out the content of messages'
      raise self._error(self._name, got)
    headers = [match[1], match[3]]
    prompt = _MARKS.sub('', self._render(turns[:1], prompts=True))
    asked = prompt.rpartition(texts[0])[2]
    has_prompt = prompt != _MARKS.sub('', self._render(turns[:1]))
    # The model must write what the prompt lacks, such as Mistral's space.
    if has_prompt or asked == match[1].rstrip():
      headers.append(asked)
    token = self._added.search(match[4]) or self._added.search(match[2])
    end = token[0] if token else _common_prefix([match[2], match[4]])
    if not end:
      got = 'a chat template that writes nothing after an answer'
      raise self._error(self._name, got, 'end each answer with {{ eos_token }}')
    return _common_prefix(headers), end

  def _answers(self, conversation: Conversation) -> tuple[str, list[Span]]:
    """Returns the rendering, and the spans that are supervised."""
    messages, tools, where = conversation
    if _RESERVED.search(
      json.dumps([messages, tools], ensure_ascii=False, default=str)
    ):
      raise self._error(
        where, 'a noncharacter from U+FDD0 to U+FDEF', 'remove it'
      )
    plain = _unmarked(self._render(messages, tools, where=where))
    weights = [
      x.get('weight', 1) != 0 for x in messages if x['role'] == 'assistant'
    ]
    if plain.tagged and (all(weights) or len(weights) == len(plain.tagged)):
      spans = [self._with_end(plain.text, x) for x in plain.tagged]
      kept = weights if not all(weights) else [True] * len(spans)
      return plain.text, [
        x for x, keeps in zip(spans, kept, strict=True) if keeps
      ]
    marks = [_with_mark(x, k) for k, x in enumerate(messages)]
    marked = _unmarked(self._render(marks, tools, where=where))
    if marked.text != plain.text:  # Such as an answer that is all reasoning.
      marks = [
        x if x['role'] == 'assistant' else y
        for x, y in zip(messages, marks, strict=True)
      ]
      marked = _unmarked(self._render(marks, tools, where=where))
    found = marked.text == plain.text and self._located(messages, marked)
    if not isinstance(found, list):
      got = 'a conversation whose answers cannot be found in its rendering'
      fix = 'give data.chat_template a template with {% generation %} tags'
      raise self._error(where, got, fix)
    return plain.text, [
      x for x, keeps in zip(found, weights, strict=True) if keeps
    ]

  def _with_end(self, text: str, span: Span) -> Span:
    """Extends a tagged span over an end of turn that the tags leave out."""
    start, stop = span
    if self.end_of_turn in text[start:stop]:
      return span
    at = text.find(self.end_of_turn, stop)
    is_next = at >= 0 and not text[stop:at].strip()
    return (start, at + len(self.end_of_turn)) if is_next else span

  def _located(
    self, messages: Sequence[Message], marked: _Marked
  ) -> list[Span] | None:
    text, ends, _ = marked
    spans, at = [], 0
    for k, message in enumerate(messages):
      if message['role'] != 'assistant':
        # A template may move the system prompt into a later turn.
        if all(ends.get(k, 0) <= x for j, x in ends.items() if j > k):
          at = max(at, ends.get(k, 0))
        continue
      bound = next(
        (ends[j] for j in range(k + 1, len(messages)) if j in ends), len(text)
      )
      start = text.find(self._header, at, ends.get(k, bound))
      content = str(message.get('content') or '').strip()
      if start >= 0:
        start += len(self._header)
      elif k in ends and text.endswith(content, 0, ends[k]):
        start = ends[k] - len(content)
      else:
        return None
      at = text.find(self.end_of_turn, ends.get(k, start), bound)
      stop = at + len(self.end_of_turn)
      if at < 0:  # A tool call may have another end token.
        token = self._added.search(text, ends.get(k, start + 1), bound)
        if token is None:
          return None
        at, stop = token.span()
      spans.append((start, stop))
    return spans

  def encode_all(self, conversations: Sequence[Conversation]) -> list[Encoded]:
    """Returns the token ids of each conversation, and which are supervised."""
    rendered = [self._answers(x) for x in conversations]
    texts = [text for text, _ in rendered]
    found = []
    for (ids, offsets), (_, spans) in zip(
      tokenizer_lib.with_offsets(self.tokenizer, texts), rendered, strict=True
    ):
      mask = np.zeros(len(ids), bool)
      starts, stops = np.array(offsets, np.int64).reshape(-1, 2).T
      for start, stop in spans:
        # A token of spaces can have no width, and then lies at its end.
        mask |= (stops > start) & ((starts < stop) | (stops <= stop))
      found.append((np.array(ids, np.uint32), mask))
    return found

  def encode(
    self, messages: Sequence[Message], tools: list[object] | None = None
  ) -> Encoded:
    """Like `encode_all`, for one conversation."""
    return self.encode_all([Conversation(list(messages), tools, self._name)])[0]

  def prompt(self, messages: Sequence[Message]) -> list[int]:
    """Returns the tokens after which the model writes its next answer."""
    text = _MARKS.sub('', self._render(messages, prompts=True))
    return list(self.tokenizer.encode([text])[0])

  @property
  def end_token(self) -> int | None:
    """The id of the end of turn, if that is a single token."""
    if not self._added.fullmatch(self.end_of_turn):
      return None
    return self.tokenizer.encode([self.end_of_turn])[0][-1]


def stored(folder: pathlib.Path) -> dict[str, str]:
  """Returns the templates of a model folder by name, as `transformers` does."""
  named = {x.stem: x for x in folder.glob(f'{tokenizer_lib.TEMPLATES}/*.jinja')}
  if (folder / FILE).is_file():
    named['default'] = folder / FILE
  if named:
    return {name: x.read_text(encoding='utf-8') for name, x in named.items()}
  found = tokenizer_lib.settings(folder).get('chat_template')
  if found is None and (folder / 'chat_template.json').is_file():
    found = files.read_json(folder / 'chat_template.json').get('chat_template')
  if isinstance(found, list):
    return {x['name']: x['template'] for x in found}
  return {'default': found} if isinstance(found, str) and found else {}


def sources(tokenizer: str, given: str = '') -> dict[str, str]:
  """Returns `data.chat_template`, or else the tokenizer's templates, if any."""
  if given:
    return {'default': given}
  folder = tokenizer_lib.locate(tokenizer) if tokenizer else None
  return stored(folder) if folder and folder.is_dir() else {}


def load(
  tokenizer: str, given: str = '', reason: str = 'chat data'
) -> Template:
  """Returns the template of a run.

  Args:
    tokenizer: The value of `data.tokenizer`.
    given: The value of `data.chat_template`.
    reason: What needs the template, for the error.

  Raises:
    UserError: There is no template, or it cannot be used.
  """
  known, found = tokenizer_lib.load(tokenizer), sources(tokenizer, given)
  if 'default' not in found:
    problem = Problem(
      reason,
      f'a tokenizer without a chat template ({tokenizer or "bytes"})',
      'an instruct model in init_from',
      'or set data.chat_template to a Jinja file or to a model that has one',
    )
    raise UserError([problem])
  variables = {}
  if tokenizer and (folder := tokenizer_lib.locate(tokenizer)).is_dir():
    variables = tokenizer_lib.special_tokens(tokenizer_lib.settings(folder))
  if known.end is not None:
    added = getattr(known, 'added', {})
    names = (name for name, x in added.items() if x == known.end)
    variables.setdefault('eos_token', next(names, ''))
  name = 'data.chat_template' if given else f'the chat template of {tokenizer}'
  return Template(found, known, variables, name)
