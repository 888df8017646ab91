"""Turns conversations into shards of packed rows; see `data.chat_rows`."""

from collections.abc import Iterator, Sequence
import dataclasses
import itertools
import json
import pathlib

import xxhash

from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import chat_check
from diloco_jax.data.text import chat_rows
from diloco_jax.data.text import chat_template
from diloco_jax.data.text import inputs
from diloco_jax.data.text.inputs import conversations
from diloco_jax.data.text.inputs import reading
from diloco_jax.data.text.inputs.base import Conversation
from diloco_jax.data.text.token_cache import building
from diloco_jax.data.text.token_cache import damage
from diloco_jax.data.text.token_cache import encoding
from diloco_jax.data.text.token_cache import splits
from diloco_jax.data.text.token_cache import writer
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

DTYPE = '<u4'
# Conversations are packed in groups of about this many rows, or 1 MiB of text.
# The groups decide the rows, so their size must not depend on the machine.
_GROUP_ROWS, _GROUP_BYTES = 64, 1 << 20

# Raise this when the same conversations would give other tokens.
RECIPE = 3
# What is counted in a manifest and reported, by the conversations that have it.
NOTES = {
  'preferred': 'are preference pairs; only the chosen answers are trained on',
  'bad': 'are left out, because their label is false or 0',
  'repaired': 'had half of a surrogate pair, which became U+FFFD',
  'excluded': 'mark answers as excluded, which are not trained on',
  'unusable': 'are left out by data.skip_unusable',
  'media': 'have images, audio or video, which are ignored',
  'reasoning': 'lose reasoning or text beside a call in the chat template',
  'system': 'lose their system prompt in the chat template',
  'inputs': "lose a user's message or a tool's result in the chat template",
  'tools': 'lose their tool definitions in the chat template',
}

Chosen = tuple[Conversation, bool]  # And whether it is held out.


def notes(made: Manifest, path: str) -> list[str]:
  """Returns a sentence for each kind of content that is not trained on."""
  return [
    f'{made.chat[k]:,} conversations of {path} {x}'
    for k, x in NOTES.items()
    if made.chat.get(k)
  ]


def _has_only_unreadable_records(chunk: reading.Chunk) -> bool:
  return isinstance(chunk, inputs.Documents) and not chunk.texts


def is_chat(job: building.Job) -> bool:
  """Returns whether the first record of a source is a conversation."""
  for file in job.files:
    if inputs.token_file(file, job.options.token_dtype):
      return False  # Without a download of its first chunk.
    for chunk in itertools.islice(building.read(job, file), 2):
      if not _has_only_unreadable_records(chunk):
        return isinstance(chunk, inputs.Conversations)
  return False


def build(job: building.Job, folder: pathlib.Path) -> Manifest:
  """Writes the shards into a locked folder, resuming if possible."""
  options = job.options
  where = f'the chat data in {options.path}'
  template = chat_template.load(options.tokenizer, options.chat_template, where)
  with building.writing(job, folder, DTYPE) as out:
    state = out.state
    tally = damage.Tally(options.path, state.position)
    for group, position in _groups(job, state, tally):
      out.add(_encoded(template, group, options, position, state.counts))
      job.report(state.position.done, state.train + state.test)
  left_out = sum(state.counts.get(x, 0) for x in ('bad', 'dropped', 'unusable'))
  made = dataclasses.replace(
    building.blank(job, folder, DTYPE),
    tokenizer=job.tokenizer,
    train=tuple(out.shards('train')),
    test=tuple(out.shards('test')),
    documents=state.documents,
    test_documents=state.test_documents,
    fields=building.describe_fields(state),
    counts=tally.totals(state.documents + left_out),
    chat={
      **state.counts,
      'sequence': options.sequence,
      'template': job.template,
    },
  )
  if not state.documents:
    got = (
      f'no conversation with an answer in its first {options.sequence} tokens'
    )
    fix = 'check the roles, or raise data.sequence'
    causes = [
      f'{state.counts[x]:,} {NOTES[x]}'
      for x in ('bad', 'excluded', 'unusable')
      if x in state.counts
    ]
    raise UserError([Problem(where, got, '', '; '.join(causes) or fix)])
  if not job.listing.test and state.train + state.test == options.sequence:
    got = f'{state.documents} conversations, which fill only one row of {options.sequence} tokens'
    fix = 'add conversations, lower data.sequence or set data.eval_path'
    raise UserError(
      [Problem(where, got, 'one to train on and one to hold out', fix)]
    )
  made = building.with_held_out(job, made)
  return splits.hashed(
    made, lambda *_: job.report(job.size, state.train + state.test)
  )


def _groups(
  job: building.Job, state: writer.State, tally: damage.Tally
) -> Iterator[tuple[list[Chosen], encoding.Position]]:
  """Yields the conversations after the position in `state`."""
  start, options = state.position, job.options
  most = max(_GROUP_BYTES, 4 * _GROUP_ROWS * options.sequence)
  done = first_byte = sum(x.size for x in job.files[: start.input])
  total = job.size
  group: list[Chosen] = []
  size, position = 0, start

  def advance(count: int) -> None:
    nonlocal done
    done += count

  for index, file in list(enumerate(job.files))[start.input :]:
    count = 0
    for chunk in building.read(job, file, advance):
      if isinstance(chunk, inputs.Documents | inputs.Conversations):
        tally.add(chunk, (done - first_byte) / total if total else 0.0)
      if _has_only_unreadable_records(chunk):
        continue
      if not isinstance(chunk, inputs.Conversations):
        raise building.mixed_kinds(file)
      state.note_fields(chunk.used, chunk.ignored)
      for conversation in chunk.items:
        count += 1
        if (index, count) <= start[:2]:
          continue
        data = json.dumps(
          [x['content'] for x in conversation.messages]
        ).encode()
        is_held_out = index >= len(job.listing.train)
        if not job.listing.test:
          digest = xxhash.xxh3_64_intdigest(data)
          is_held_out = digest % 100 < encoding.HELD_OUT_PERCENT
        group.append((conversation, is_held_out))
        size += len(data) + 256  # A template adds to the shortest of them.
        position = tally.position(index, count, done)
        if size >= most:
          yield group, position
          group, size = [], 0
    tally.finish_input()
  if group:
    yield group, position


def _ambiguous(conversation: Conversation) -> Problem:
  field = conversation.field
  return Problem(
    conversation.where,
    'the label 0, which may name a class or mark a bad answer',
    '',
    f'set data.field={field} to train on such records, or'
    f' data.field={field}{conversations.VERDICTS} to leave them out',
  )


def _rendered(
  template: chat_template.Template, conversation: Conversation, skips: bool
) -> tuple[chat_template.Rendered | None, Sequence[str]]:
  """Returns a conversation's text if it is used, and what is counted for it."""
  problem = Problem(
    conversation.where, conversation.unusable, '', 'remove the record'
  )
  if not conversation.unusable:
    if not any(x['role'] == 'assistant' for x in conversation.messages):
      return None, ['bad' if 'bad' in conversation.notes else 'dropped']
    try:
      made = template.rendered(conversation)
      return made, [
        *conversation.notes,
        *sorted(chat_check.lost_context(conversation, made.text)),
      ]
    except chat_template.LostTargetError as e:
      (problem,) = e.problems
  if skips:
    return None, ['unusable']
  fix = f'{problem.fix}, or set data.skip_unusable=true'
  raise UserError([problem._replace(fix=fix)])


def _encoded(
  template: chat_template.Template,
  group: Sequence[Chosen],
  options: DataOptions,
  position: encoding.Position,
  counts: dict[str, int],
) -> encoding.Encoded:
  """Packs a group into rows, and adds to `counts`."""

  def count(name: str, amount: int = 1) -> None:
    counts[name] = counts.get(name, 0) + amount

  length, answered = options.sequence, []
  count('dropped', 0)
  for conversation, is_held_out in group:
    if (
      conversations.AMBIGUOUS in conversation.notes
      and options.reading.refuses_doubt
    ):
      raise UserError([_ambiguous(conversation)])
    text, notes = _rendered(template, conversation, options.skip_unusable)
    for note in notes:
      count(note)
    if text is not None:
      answered.append((text, is_held_out))
  kept: dict[bool, list[chat_rows.Entries]] = {False: [], True: []}
  encoded = template.tokenized([x for x, _ in answered])
  for (ids, mask), (_, is_held_out) in zip(encoded, answered, strict=True):
    supervised = int(mask[1:length].sum())
    if not supervised:
      count('dropped')
      continue
    count('truncated', int(mask[length:].any()))
    count('supervised', supervised)
    count('tokens', min(length, len(ids)))
    kept[is_held_out].append(chat_rows.entries(ids[:length], mask[:length]))
  train, test = (chat_rows.packed(x, length) for x in kept.values())
  documents = len(kept[False]) + len(kept[True])
  return encoding.Encoded(train, test, documents, len(kept[True]), position)
