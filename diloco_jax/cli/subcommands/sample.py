"""`sample`: continues a prompt, or chats, with the language model of a run."""

from collections.abc import Iterable, Iterator, Sequence
import contextlib
import pathlib
import sys

from absl import flags
import jax

from diloco_jax.cli import parser
from diloco_jax.config import model_record
from diloco_jax.data.text import chat_template
from diloco_jax.data.text import tokenizer as tokenizer_lib
from diloco_jax.data.text.inputs.base import Message
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.runs import loading
from diloco_jax.tasks import language_model


def _language_model(
  workdir: pathlib.Path, tokenizer: str | None
) -> language_model.LanguageModelTask:
  run = loading.with_tokenizer(
    loading.configuration(workdir), workdir, tokenizer
  )
  task = loading.language_model(run, 'sample')
  if model_record.lacks_tokenizer(workdir, task.data.tokenizer):
    raise UserError([language_model.UNKNOWN_VOCABULARY])
  return task


def sample(
  workdir: locations.Location,
  prompt: str,
  *,
  tokens: int,
  temperature: float,
  seed: int,
  step: int | str | None = None,
  tokenizer: str | None = None,
) -> str:
  """Returns the prompt and the continuation that a run's model writes.

  Raises:
    UserError: The run holds no causal language model, or the prompt no token.
  """
  workdir = loading.model_folder(workdir, step)
  task = _language_model(workdir, tokenizer)
  known = tokenizer_lib.load(task.data.tokenizer)
  # Bytes of the command line that are not UTF-8 arrive as surrogates.
  is_text = prompt.encode(errors='replace').decode() == prompt
  if not is_text or not [
    *task.prefix,
    *known.encode([prompt])[0],
  ]:
    expected = 'UTF-8 text of at least one token'
    raise UserError([Problem('--prompt', ascii(prompt), expected, '')])
  return task.generate(
    loading.load(workdir, task, step=step).params,
    prompt,
    tokens,
    jax.random.key(seed),
    temperature=temperature,
    context=loading.sampling_length(workdir, task),
    stop_at_end=True,
  )


def chat(
  workdir: locations.Location,
  questions: Iterable[str],
  *,
  tokens: int,
  temperature: float,
  seed: int,
  step: int | str | None = None,
  system: str | None = None,
  tokenizer: str | None = None,
) -> Iterator[str]:
  """Yields the answer of a run's model to each question of one conversation.

  Args:
    workdir: The run directory or its URL.
    questions: The user's messages, in order.
    tokens: The largest number of tokens in an answer.
    temperature: The sampling temperature; 0 takes the most likely token.
    seed: The seed of the sampling.
    step: A milestone or 'best'. The default is the newest model.
    system: The system message, if any.
    tokenizer: That of the run's token files, if the run has not named it.

  Raises:
    UserError: The run holds no causal language model with a chat template.
  """
  workdir = loading.model_folder(workdir, step)
  task = _language_model(workdir, tokenizer)
  template = chat_template.load(
    task.data.tokenizer, task.data.chat_template, '--chat'
  )
  known, params = (
    template.tokenizer,
    loading.load(workdir, task, step=step).params,
  )
  stops = [x for x in (known.end, *template.stop_tokens) if x is not None]
  messages: list[Message] = (
    [{'role': 'system', 'content': system}] if system else []
  )
  for number, question in enumerate(questions):
    if question.encode(errors='replace').decode() != question:
      raise UserError([Problem('--prompt', ascii(question), 'UTF-8 text', '')])
    messages.append({'role': 'user', 'content': question})
    written = task.continue_tokens(
      params,
      template.prompt(messages),
      tokens,
      jax.random.fold_in(jax.random.key(seed), number),
      temperature=temperature,
      context=loading.sampling_length(workdir, task),
      stops=stops,
    )
    text = known.decode([x for x in written if x not in stops])
    answer = text.partition(template.end_of_turn)[0].strip()
    messages.append({'role': 'assistant', 'content': answer})
    yield answer


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  loading.name_code(args.workdir, parser.settings(args))
  if args.system is not None and not args.chat:
    raise UserError([Problem('--system', 'a value without --chat', '', '')])
  if args.prompt is None and not args.chat:
    raise UserError([Problem('--prompt', 'nothing', 'a value', 'see --help')])

  options = {
    x: getattr(args, x)
    for x in ('tokens', 'temperature', 'seed', 'step', 'tokenizer')
  }
  if not args.chat:
    print(sample(args.workdir, args.prompt, **options))  # noqa: T201
    return 0
  questions = _typed_lines() if args.prompt is None else [args.prompt]
  for answer in chat(args.workdir, questions, system=args.system, **options):
    print(answer, flush=True)  # noqa: T201
  return 0


def _typed_lines() -> Iterator[str]:
  """Yields the lines of standard input, and prompts for them in a terminal."""
  with contextlib.suppress(EOFError):
    while True:
      if line := input('> ' if sys.stdin.isatty() else '').strip():
        yield line
