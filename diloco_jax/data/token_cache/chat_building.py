"""Turns conversations into shards of packed rows; see `data.chat_rows`."""

from collections.abc import Iterator, Sequence
import dataclasses
import json
import pathlib

import xxhash

from diloco_jax.data import chat_rows
from diloco_jax.data import chat_template
from diloco_jax.data import inputs
from diloco_jax.data.inputs.base import Conversation
from diloco_jax.data.token_cache import building
from diloco_jax.data.token_cache import encoding
from diloco_jax.data.token_cache import splits
from diloco_jax.data.token_cache import writer
from diloco_jax.data.token_cache.manifest import Manifest
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

DTYPE = '<u4'
# Conversations are packed in groups of about this many rows, or 1 MiB of text.
# The groups decide the rows, so their size must not depend on the machine.
_GROUP_ROWS, _GROUP_BYTES = 64, 1 << 20

Chosen = tuple[Conversation, bool]  # And whether it is held out.


def is_chat(job: building.Job) -> bool:
  """Returns whether the first record of a source is a conversation."""
  for file in job.files:
    if inputs.token_file(file, job.options.token_dtype):
      return False  # Without a download of its first chunk.
    for chunk in inputs.read(file, job.options.field, job.options.token_dtype):
      return isinstance(chunk, inputs.Conversations)
  return False


def build(job: building.Job, folder: pathlib.Path) -> Manifest:
  """Writes the shards into a locked folder, resuming if possible."""
  options = job.options
  where = f'the chat data in {options.path}'
  template = chat_template.load(options.tokenizer, options.chat_template, where)
  out = writer.Writer(folder, job.key, DTYPE)
  state = out.state
  for group, position in _groups(job, state):
    out.add(_encoded(template, group, options.sequence, position, state.counts))
    job.report(state.position.done, state.train + state.test)
  out.checkpoint()
  made = dataclasses.replace(
    building.blank(job, folder, DTYPE),
    tokenizer=job.tokenizer,
    train=tuple(out.shards('train')),
    test=tuple(out.shards('test')),
    documents=state.documents,
    test_documents=state.test_documents,
    fields=building.describe_fields(state),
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
    raise UserError([Problem(where, got, '', fix)])
  made = building.with_held_out(job, made)
  return splits.hashed(
    made, lambda *_: job.report(job.size, state.train + state.test)
  )


def _groups(
  job: building.Job, state: writer.State
) -> Iterator[tuple[list[Chosen], encoding.Position]]:
  """Yields the conversations after the position in `state`."""
  start, options = state.position, job.options
  most = max(_GROUP_BYTES, 4 * _GROUP_ROWS * options.sequence)
  done = sum(x.size for x in job.files[: start.input])
  group: list[Chosen] = []
  size, position = 0, start

  def advance(count: int) -> None:
    nonlocal done
    done += count

  for index, file in list(enumerate(job.files))[start.input :]:
    count = 0
    for chunk in inputs.read(file, options.field, options.token_dtype, advance):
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
        position = encoding.Position(index, count, done)
        if size >= most:
          yield group, position
          group, size = [], 0
  if group:
    yield group, position


def _encoded(
  template: chat_template.Template,
  group: Sequence[Chosen],
  length: int,
  position: encoding.Position,
  counts: dict[str, int],
) -> encoding.Encoded:
  """Packs a group into rows, and adds to `counts`."""

  def count(name: str, amount: int = 1) -> None:
    counts[name] = counts.get(name, 0) + amount

  answered = [
    (x, is_held_out)
    for x, is_held_out in group
    if any(message['role'] == 'assistant' for message in x.messages)
  ]
  count('dropped', len(group) - len(answered))
  kept: dict[bool, list[chat_rows.Entries]] = {False: [], True: []}
  encoded = template.encode_all([x for x, _ in answered])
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
