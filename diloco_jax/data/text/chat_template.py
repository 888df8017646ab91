"""Renders conversations with a model's chat template, and finds the answers.

A conversation is rendered whole, because the rendering of its first turns need
not be a prefix of it. A second rendering has an invisible mark after the content
of each message. An answer then runs from the end of the assistant's header,
which follows the previous mark, to the end of turn that follows its own.
"""

from collections.abc import Callable, Mapping, Sequence
import contextlib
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

from diloco_jax.data.text import chat_check
from diloco_jax.data.text import chat_dialect
from diloco_jax.data.text import tokenizer as tokenizer_lib
from diloco_jax.data.text.inputs import messages as messages_lib
from diloco_jax.data.text.inputs.base import Conversation
from diloco_jax.data.text.inputs.base import Message
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub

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


class Rendered(NamedTuple):
  """A conversation as text."""

  text: str
  answers: list[Span]
  excluded: list[Span]  # Parts of the answers that are not supervised.


class LostTargetError(UserError):
  """The template leaves out something that the model is to learn."""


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


def _excluded(message: Message, text: str, start: int, stop: int) -> list[Span]:
  """Returns a message's excluded ranges, or all of it if they cannot be placed."""
  ranges, content = (
    message.get(messages_lib.EXCLUDED),
    str(message.get('content')),
  )
  if not isinstance(ranges, list):
    return []
  if (at := text.rfind(content.strip(), start, stop)) < 0:
    return [(start, stop)]
  at -= len(content) - len(content.lstrip())
  return [(at + a, at + min(b, len(content.rstrip()))) for a, b in ranges]


class Template:
  """A chat template together with its tokenizer.

  Attributes:
    source: The text of the template.
    end_of_turn: The text that ends an answer.
    end_of_call: The text that ends a turn with tool calls.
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
    self._dialect = chat_dialect.of(''.join(sources.values()), self._with_tools)
    self._result_header, self.end_of_call = self._header, self.end_of_turn
    with contextlib.suppress(UserError):
      self._probe_calls()

  def _error(self, where: str, got: str, fix: str = '') -> UserError:
    return UserError([Problem(where, got[:400], '', fix)])

  def _render(
    self,
    messages: Sequence[Message],
    tools: object = None,
    *,
    where: str = '',
    prompts: bool = False,
    variables: Mapping[str, object] | None = None,
  ) -> str:
    name = 'tool_use' if tools and 'tool_use' in self._templates else 'default'
    try:
      return self._templates[name].render(
        {'documents': None, **self._variables, **(variables or {})},
        messages=messages,
        tools=tools,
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
    self._earlier_ends = self._added.findall(match[2])[:1]
    token = self._added.search(match[4]) or self._added.search(match[2])
    end = token[0] if token else _common_prefix([match[2], match[4]])
    if not end:
      got = 'a chat template that writes nothing after an answer'
      raise self._error(self._name, got, 'end each answer with {{ eos_token }}')
    return _common_prefix(headers), end

  def _with_tools(self, messages: Sequence[Message]) -> str:
    return _MARKS.sub('', self._render(messages, chat_dialect.PROBE_TOOLS))

  def _probe_calls(self) -> None:
    """Finds what ends a call, and what lies between a result and an answer."""
    turns = self._dialect.written(chat_dialect.PROBE)
    _, value, tail = self._with_tools(turns[:2]).rpartition('V3v')
    if value and self.end_of_turn not in tail:
      self.end_of_call = [self.end_of_turn, *self._added.findall(tail)][-1]
    if match := re.search(
      '(?s)R4r(.*?)F5f.*R7r(.*)A8a', self._with_tools(turns)
    ):
      prompt = _MARKS.sub(
        '', self._render(turns[:3], chat_dialect.PROBE_TOOLS, prompts=True)
      )
      # Ids in a result's wrapping differ, so only its last tokens are kept.
      wrapping = prompt.rpartition('R4r')[2]
      header = _common_prefix([wrapping, match[1]])
      if not match[2].startswith(header):
        first = self._added.search(header)
        rest = header[first.start() :] if first else header
        header = (
          rest if rest in match[2] else _common_prefix([header, match[2]])
        )
      self._result_header = header

  def rendered(self, conversation: Conversation) -> Rendered:
    """Renders a conversation, and checks that its answers are all there.

    Raises:
      LostTargetError: One is not.
      UserError: It cannot be rendered.
    """
    _, tools, where, variables, *_ = conversation
    if _RESERVED.search(
      json.dumps(conversation, ensure_ascii=False, default=str)
    ):
      raise self._error(
        where, 'a noncharacter from U+FDD0 to U+FDEF', 'remove it'
      )

    def render(messages: Sequence[Message]) -> _Marked:
      return _unmarked(
        self._render(messages, tools, where=where, variables=variables)
      )

    messages = self._dialect.written(conversation.messages)
    text, _, tagged = render(messages)
    answers = [x for x in messages if x['role'] == 'assistant']
    is_whole = all(
      x.get('weight') != 0 and messages_lib.EXCLUDED not in x for x in answers
    )
    spans = [self._with_end(text, x) for x in tagged]
    learned = ''.join(text[a:b] for a, b in spans)
    if (
      spans
      and is_whole
      and not any(chat_check.lost_target(x, learned) for x in answers)
    ):
      return Rendered(text, spans, [])
    if len(spans) != len(answers):
      spans = self._marked_spans(messages, text, render)
    found = Rendered(text, [], [])
    for k, message in enumerate(answers):
      if message.get('weight') == 0:
        continue
      start, stop = spans[k] if spans else (0, len(text))
      if lost := chat_check.lost_target(message, text[start:stop]):
        got = f'{lost}, which {self._name} leaves out'
        fix = 'set data.chat_template to one that renders it, such as chatml'
        raise LostTargetError([Problem(where, got, '', fix)])
      found.answers.append((start, stop))
      found.excluded.extend(_excluded(message, text, start, stop))
    if found.answers and not spans:
      got = 'a conversation whose answers cannot be found in its rendering'
      fix = 'give data.chat_template a template with {% generation %} tags'
      raise self._error(where, got, fix)
    return found

  def _marked_spans(
    self,
    messages: Sequence[Message],
    text: str,
    render: Callable[[Sequence[Message]], _Marked],
  ) -> list[Span]:
    marks = [_with_mark(x, k) for k, x in enumerate(messages)]
    marked = render(marks)
    if marked.text != text:  # Such as an answer that is all reasoning.
      marked = render(
        [
          x if x['role'] == 'assistant' else y
          for x, y in zip(messages, marks, strict=True)
        ]
      )
    return (marked.text == text and self._located(messages, marked)) or []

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
      follows_result = k and messages[k - 1]['role'] in ('tool', 'ipython')
      header = self._result_header if follows_result else self._header
      start = text.find(header, at, ends.get(k, bound))
      content = str(message.get('content') or '').strip()
      if start >= 0:
        start += len(header)
      elif k in ends and text.endswith(content, 0, ends[k]):
        start = ends[k] - len(content)
      else:
        return None
      last, end = min(ends.get(k, start), bound), self.end_of_turn
      for call in messages_lib.calls_of(message):
        last = max(last, text.find(call['function']['name'], last, bound) + 1)
        end = self.end_of_call
      end = next(
        (x for x in (end, *self._earlier_ends) if x in text[last:bound]), end
      )
      at = text.find(end, last, bound)
      stop = at + len(end)
      if at < 0:
        token = self._added.search(text, max(last, start + 1), bound)
        if token is None:
          return None
        at, stop = token.span()
      spans.append((start, stop))
    return spans

  def tokenized(self, rendered: Sequence[Rendered]) -> list[Encoded]:
    """Returns the token ids of each conversation, and which are supervised."""
    texts = [x.text for x in rendered]
    found = []
    for (ids, offsets), (_, spans, excluded) in zip(
      tokenizer_lib.with_offsets(self.tokenizer, texts), rendered, strict=True
    ):
      mask = np.zeros(len(ids), bool)
      starts, stops = np.array(offsets, np.int64).reshape(-1, 2).T
      for start, stop in spans:
        # A token of spaces can have no width, and then lies at its end.
        mask |= (stops > start) & ((starts < stop) | (stops <= stop))
      for start, stop in excluded:
        mask &= (stops <= start) | (starts >= stop)
      found.append((np.array(ids, np.uint32), mask))
    return found

  def prompt(self, messages: Sequence[Message]) -> list[int]:
    """Returns the tokens after which the model writes its next answer."""
    text = _MARKS.sub('', self._render(messages, prompts=True))
    return list(self.tokenizer.encode([text])[0])

  @property
  def special_ids(self) -> set[int]:
    """The added tokens that the template writes."""
    added = getattr(self.tokenizer, 'added', {})
    text = self.source + self._header + self._result_header + self.end_of_turn
    text += self._render(chat_dialect.PROBE[:1])
    return {added[x] for x in self._added.findall(text)}

  @property
  def stop_tokens(self) -> list[int]:
    """The ids at which an answer or a call ends, where they are single tokens."""
    ends = filter(
      self._added.fullmatch, dict.fromkeys((self.end_of_turn, self.end_of_call))
    )
    return [self.tokenizer.encode([x])[0][-1] for x in ends]


def stored(folder: pathlib.Path) -> dict[str, str]:
  """Returns the templates of a model folder by name, as `transformers` does."""
  named = {x.stem: x for x in folder.glob(f'{tokenizer_lib.TEMPLATES}/*.jinja')}
  if (folder / FILE).is_file():
    named['default'] = folder / FILE
  if named:
    return {name: x.read_text(encoding='utf-8') for name, x in named.items()}
  found = tokenizer_lib.settings(folder).get('chat_template')
  if found is None and (folder / 'chat_template.json').is_file():
    found = hub.read_json(folder / 'chat_template.json').get('chat_template')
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
      'or set data.chat_template to chatml, a Jinja file or a model that has one',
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
