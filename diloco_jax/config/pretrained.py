"""Settings that follow from the checkpoint named by `init_from`."""

from collections.abc import Callable, Mapping
import contextlib
import dataclasses
import os
import pathlib
from typing import TYPE_CHECKING, NamedTuple, cast

from diloco_jax.config import lora
from diloco_jax.config import model_record
from diloco_jax.config import parent
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.data import options
from diloco_jax.data import provenance
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub
from diloco_jax.host.fs import locations
from diloco_jax.options import Value
from diloco_jax.options import is_path
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import parse_step

if TYPE_CHECKING:
  from diloco_jax.models.pretrained import architecture

# These choose how a model is computed and never come from a checkpoint.
NOT_INHERITED = (
  'remat',
  'remat_policy',
  'scan',
  'attention',
  'loss_chunk',
  'splash_block',
)
TRAINING_ONLY = ('balance', 'capacity')
ROPE = (
  'rope_theta',
  'rope_factor',
  'rope_low_freq_factor',
  'rope_high_freq_factor',
  'rope_original_length',
  'rope_linear_factor',
)
# These change no parameter, so they may differ from the checkpoint's.
OVERRIDABLE = (*TRAINING_ONLY, *ROPE)
# A larger vocabulary cannot have been meant for raw bytes.
_BYTE_LEVEL_VOCAB_MAX = 1024
_CHATML = 'chatml'
NO_BASE = 'none'  # The adapters belong to a model that only a run holds.
_SOURCES = 'a run directory, a Hugging Face model folder or hf:NAME'


class _Origin(NamedTuple):
  """What a checkpoint says about the model in it."""

  source: str  # pinned
  task: str
  model: 'architecture.Settings'
  tokenizer: str
  lora: Mapping[str, Value]
  chat_template: str = ''
  window: int = 0  # Its sliding window of attention, if it has one.
  base_model: str = ''  # For `checkpoint.base_model`.


def apply(
  flat: dict[str, Value],
  flags: frozenset[str],
  workdir: pathlib.Path | None = None,
  warn: Callable[[str], None] = lambda _: None,
) -> list[Problem]:
  """Takes the model's shape and tokenizer from the checkpoint, in place.

  It also pins `init_from` and a `data.tokenizer` on the Hub, so that every
  process of the run reads the same files.

  Args:
    flat: Every setting by its dotted path.
    flags: The paths that were set on the command line.
    workdir: The run directory. If it holds a run from the same checkpoint, that
      run's record is used and the checkpoint is not read again.
    warn: Receives a warning if a config changes the model's positions.

  Returns:
    A problem for each conflicting setting, or for an unusable checkpoint.
  """
  recorded: Mapping[str, object] = {}
  if workdir is not None and is_run(workdir):
    recorded = stored_settings(workdir)
  try:
    if flat['branch_from']:
      return _apply_parent(flat, flags, workdir if recorded else None, warn)
    if workdir is not None and recorded:
      provenance.fall_back_on(RunDir(workdir).provenance)
    if flat.get('data.tokenizer') == '' and not flat['init_from']:
      if carried := _carried_tokenizer(flat):
        # A run keeps its own name for it, wherever the tokens have moved.
        flat['data.tokenizer'] = str(recorded.get('data.tokenizer', carried))
    _pin_tokenizer(flat, str(recorded.get('data.tokenizer', '')))
    _read_chat_template(flat, str(recorded.get('data.chat_template', '')))
    if not flat['init_from']:
      _fill_in_chatml(flat)
      return []
    adapters = _split_adapter(flat, flags, recorded)
    source = str(flat['init_from'])
    source = locations.url_of(source) or source
    if hub.refers_to(source, str(recorded.get('init_from', ''))):
      origin = _recorded_origin(str(recorded['init_from']), recorded)
    else:
      origin = _read_origin(
        source, needs_tokenizer=flat.get('data.tokenizer') == ''
      )
    if flat.get('data.tokenizer') == '':
      flat['data.tokenizer'] = origin.tokenizer
    _fill_in_chatml(flat)
  except UserError as e:
    return list(e.problems)
  flat['init_from'] = origin.source
  if flat['lora.rank']:
    flat['checkpoint.base_model'] = origin.base_model
  if flat.get('data.chat_template') == '':
    flat['data.chat_template'] = origin.chat_template
  problems = _inherit(flat, flags, origin, warn) + lora.inherit(
    flat, {**origin.lora, **adapters}
  )
  return problems + _check_window(flat, origin)


def _check_window(flat: Mapping[str, Value], origin: _Origin) -> list[Problem]:
  if not 0 < origin.window < cast(int, flat.get('data.sequence', 0)):
    return []
  expected = f'at most {origin.window}, the sliding window of {origin.source}'
  return [Problem('data.sequence', str(flat['data.sequence']), expected, '')]


def _apply_parent(
  flat: dict[str, Value],
  flags: frozenset[str],
  resumed: pathlib.Path | None,
  warn: Callable[[str], None],
) -> list[Problem]:
  """Like `apply` for a branch. One that resumes does not need its parent."""
  source = parent.Parent.of(str(flat['branch_from']))
  folder = resumed or source.folder()
  if not is_run(folder) or RunDir(folder).joined.exists():
    got = 'a folder without a run' if folder.exists() else 'no such folder'
    fix = 'for the weights of any other model, use init_from'
    return [Problem(f'branch_from={source}', got, 'a run directory', fix)]
  flat['branch_from'] = str(source)
  stored = stored_settings(folder)
  provenance.fall_back_on(RunDir(folder).provenance)
  names = (str(x.get('data.tokenizer', '')) for x in (stored, flat))
  if model_record.can_name_tokenizer(folder, *names):
    _pin_tokenizer(flat, '')
    stored['data.tokenizer'] = flat['data.tokenizer']
  parent.inherit(flat, flags, schema.declarations(str(flat['task'])), stored)
  base = provenance.base_config(RunDir(folder).provenance)
  from diloco_jax.models.pretrained import architecture

  origin = _recorded_origin(str(source), stored)._replace(
    window=architecture.sliding_window(base)
  )
  if origin.task == tasks.CONNECT:
    origin = origin._replace(task=tasks.closest(stored))
  _read_chat_template(flat, origin.chat_template)
  _fill_in_chatml(flat)
  if flat.get('data.chat_template') == '':
    flat['data.chat_template'] = origin.chat_template
  problems = _inherit(flat, flags, origin, warn, 'branch_from')
  return problems + _check_window(flat, origin)


def is_run(folder: pathlib.Path) -> bool:
  """Returns whether a folder is a run directory.

  A Hugging Face model folder has a `config.json` too, with other keys.
  """
  try:
    stored = hub.read_json(folder / hub.CONFIG)
  except UserError:
    return False
  return 'config_hash' in stored and isinstance(stored.get('config'), dict)


def source_run(
  source: str, *, with_model: bool = True
) -> tuple[pathlib.Path, int | str | None] | None:
  """Returns the run and the step that `DIR` or `DIR@STEP` names, if any.

  If `DIR` is a URL, its model is downloaded only `with_model`.
  """
  name, _, text = source.rpartition('@')
  step = parse_step(text)
  if locations.is_url(source):
    from diloco_jax.bucket import reading as bucket_reading

    want = bucket_reading.MODEL if with_model else bucket_reading.CONFIG
    if name and step is not None:
      return bucket_reading.local(name, want, step), step
    return bucket_reading.local(source, want), None
  if source and is_run(pathlib.Path(source)):
    return RunDir(source).last_trained().root, None
  if name and step is not None and is_run(pathlib.Path(name)):
    return pathlib.Path(name), step
  return None


def stored_settings(folder: pathlib.Path) -> dict[str, object]:
  tree = hub.read_json(folder / hub.CONFIG)['config']
  assert isinstance(tree, dict)
  return serialization.upgraded(tree)


def _carried_tokenizer(flat: Mapping[str, Value]) -> str:
  """Returns the tokenizer of the first source that is a local token folder."""
  data = options.DataOptions(
    path=str(flat['data.path']), mixture=str(flat['data.mixture'])
  )
  with contextlib.suppress(UserError, OSError):  # Later checks report these.
    for source in options.sources(data):
      folder = pathlib.Path(os.path.expanduser(source.options.path))
      if source.options.path and (folder / options.MANIFEST).is_file():
        if copy := provenance.tokenizer_copy(folder):
          return str(folder / copy.name)
  return ''


def _pin_tokenizer(flat: dict[str, Value], recorded: str) -> None:
  given = str(flat.get('data.tokenizer', ''))
  if not given:
    return
  if hub.refers_to(given, recorded):
    flat['data.tokenizer'] = recorded
  elif hub.is_hub(given):
    flat['data.tokenizer'] = ''  # A failure is then reported only once.
    flat['data.tokenizer'] = hub.pin(given)


def _read_chat_template(flat: dict[str, Value], recorded: str) -> None:
  """Replaces a path by its template, which every island then receives."""
  given = str(flat.get('data.chat_template', ''))
  if given in ('', _CHATML) or '{{' in given or '{%' in given:
    return
  from diloco_jax.data.text import tokenizer

  path, text = tokenizer.locate(given), None
  from diloco_jax.data.text import chat_template

  with contextlib.suppress(OSError, UnicodeError):
    if path.is_dir():
      text = chat_template.stored(path).get('default')
    else:
      text = path.read_text(encoding='utf-8-sig')
  if not text and not (recorded and not path.exists()):
    got = 'no template there' if path.exists() else 'no such file'
    expected = 'a Jinja file, or a model that has a chat template'
    raise UserError([Problem(f'data.chat_template={given}', got, expected, '')])
  flat['data.chat_template'] = text or recorded


def _fill_in_chatml(flat: dict[str, Value]) -> None:
  """Without ChatML's end token, a turn ends with the tokenizer's own."""
  if flat.get('data.chat_template') != _CHATML:
    return
  from diloco_jax.data.text import chat_dialect
  from diloco_jax.data.text import tokenizer

  known, text = (
    tokenizer.load(str(flat['data.tokenizer'])),
    chat_dialect.CHATML,
  )
  if known.end is not None and '<|im_end|>' not in getattr(known, 'added', ()):
    text = text.replace('<|im_end|>', '{{ eos_token }}')
  flat['data.chat_template'] = text


def _split_adapter(
  flat: dict[str, Value], flags: frozenset[str], recorded: Mapping[str, object]
) -> Mapping[str, Value]:
  """Moves a PEFT adapter from `init_from` to `lora`, and returns its settings."""
  is_named = bool(flat['lora.adapter'])
  source = str(flat['lora.adapter'] or flat['init_from'])
  if locations.is_url(source) or hub.refers_to(
    source, str(recorded.get('init_from', ''))
  ):
    return {}
  from diloco_jax.data.text import tokenizer
  from diloco_jax.models.pretrained import peft_format

  if hub.refers_to(source, str(recorded.get('lora.adapter', ''))):
    source, base = str(recorded['lora.adapter']), str(recorded['init_from'])
    theirs = {x: cast(Value, recorded[f'lora.{x}']) for x in lora.CONTINUED}
  elif peft_format.is_adapter(source := hub.pin(source)) or is_named:
    adapter = peft_format.Adapter(source)
    base, theirs = '' if is_named else adapter.base(), dict(adapter.settings())
    if flat.get('data.tokenizer') == '' and tokenizer.main_file(
      tokenizer.locate(source)
    ):
      flat['data.tokenizer'] = source
  else:
    if hub.is_hub(source):  # Its revision is looked up only once.
      flat['init_from'] = source
    return {}
  flat |= {
    f'lora.{k}': x for k, x in theirs.items() if f'lora.{k}' not in flags
  }
  flat |= {
    'lora.adapter': source,
    'init_from': flat['init_from'] if is_named else base,
  }
  return theirs


def _recorded_origin(source: str, stored: Mapping[str, object]) -> _Origin:
  model = schema.unflatten(stored).get('model', {})
  tokenizer_path = str(stored.get('data.tokenizer', ''))
  task = str(stored.get('task'))
  if is_path(task):  # Only its settings matter here, so nothing is imported.
    task = tasks.closest(stored)
  adapters = schema.unflatten(stored).get('lora', {})
  template = str(stored.get('data.chat_template', ''))
  return _Origin(source, task, model, tokenizer_path, adapters, template)


def _read_origin(given: str, *, needs_tokenizer: bool) -> _Origin:
  where = f'init_from={given}'
  source = locations.url_of(given) or hub.pin(given)
  run = source_run(source, with_model=False)
  folder = run[0] if run else hub.fetch(source, provenance.BASE_FILES)
  if not (folder / hub.CONFIG).exists():
    got = f'no {hub.CONFIG}' if folder.exists() else 'no such folder'
    fix = '' if folder.exists() else f'for a model on the Hub, write hf:{given}'
    if folder.is_file() or is_run(folder.parent):
      fix = f'give the folder {folder.parent}'
    raise UserError([Problem(where, got, _SOURCES, fix)])
  from diloco_jax.models.pretrained import architecture

  if is_run(folder):
    earlier = stored_settings(folder)
    published = earlier['checkpoint.base_model'] or earlier['init_from']
    origin = _recorded_origin(source, earlier)._replace(
      base_model=str(published) if earlier['lora.rank'] else NO_BASE
    )
    base = provenance.base_config(RunDir(folder).provenance)
    origin = origin._replace(window=architecture.sliding_window(base))
    copy = provenance.tokenizer_copy(RunDir(folder).provenance)
    if copy is None or hub.is_hub(origin.tokenizer):
      return origin
    return origin._replace(tokenizer=str(copy))
  config = hub.read_json(folder / hub.CONFIG)
  model = architecture.to_settings(config, given)
  stored = {'base_dtype': str(config.get('dtype') or config.get('torch_dtype'))}
  window = architecture.sliding_window(config)
  origin = _Origin(
    source, tasks.LANGUAGE_MODEL, model, '', stored, window=window
  )
  if not needs_tokenizer:
    return origin
  from diloco_jax.data.text import tokenizer

  if tokenizer.main_file(tokenizer.locate(source)) is not None:
    return origin._replace(tokenizer=source)
  if model['vocab'] > _BYTE_LEVEL_VOCAB_MAX:
    got = 'a model without tokenizer.json or tokenizer.model'
    fix = 'set data.tokenizer to the tokenizer that it was trained with'
    raise UserError([Problem(where, got, 'one with its tokenizer', fix)])
  return origin


def _inherit(
  flat: dict[str, Value],
  flags: frozenset[str],
  origin: _Origin,
  warn: Callable[[str], None],
  setting: str = 'init_from',
) -> list[Problem]:
  """Copies the model settings, and reports those that the user set otherwise."""
  sections = tasks.OPTIONS.get(origin.task)
  defaults = dataclasses.asdict(sections.model()) if sections else {}
  if {f'model.{name}' for name in defaults} != {
    path for path in flat if path.startswith('model.')
  }:
    got = f'a model for the task {origin.task}'
    fix = f'start from default_config({origin.task!r})'
    where = f'{setting}={origin.source}'
    return [Problem(where, got, f'one for {flat["task"]}', fix)]
  theirs = {**defaults, **origin.model}
  accepted = {name: [value] for name, value in theirs.items()}
  if 'kv_heads' in theirs:
    from diloco_jax.models.pretrained import architecture

    # A setting agrees if it describes the same model in another way.
    actual = architecture.explicit(theirs)
    for name in ('kv_heads', 'head_size', 'mlp_size', 'embedding_scale'):
      accepted[name].append(actual[name])
    ratio = cast(float, flat['model.mlp_ratio'])
    if int(actual['width'] * ratio) == actual['mlp_size']:
      accepted['mlp_ratio'].append(ratio)
    elif theirs['mlp_size']:
      accepted['mlp_ratio'] = [actual['mlp_size'] / actual['width']]
  problems = []
  for name, default in defaults.items():
    path = f'model.{name}'
    is_set = path in flags or flat[path] != default
    is_configured = is_set and path not in flags
    if name in ROPE and is_configured and flat[path] != theirs[name]:
      warn(
        f'the config changes {path} to {flat[path]}, but {origin.source} was '
        f'trained with {theirs[name]}. Remove the setting to keep the RoPE of '
        'the model, or give it as a flag if the change is intended.'
      )
    if name in NOT_INHERITED or (is_set and name in OVERRIDABLE):
      continue
    if is_set and flat[path] not in accepted[name]:
      expected = f'{accepted[name][-1]}, as in {origin.source}'
      fix = f'remove the setting; the model comes from {setting}'
      problems.append(Problem(path, str(flat[path]), expected, fix))
    flat[path] = theirs[name]
  return problems
