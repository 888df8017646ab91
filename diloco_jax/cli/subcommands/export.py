"""The `export` verb: a run's model as a Hugging Face model folder."""

from collections.abc import Iterator, Mapping, Sequence
import contextlib
import dataclasses
import pathlib
import shutil

from absl import flags
import jax
import numpy as np

from diloco_jax import algorithm
from diloco_jax.cli import parser
from diloco_jax.config import model_record
from diloco_jax.config import pretrained as pretrained_config
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import provenance
from diloco_jax.data.text import chat_template
from diloco_jax.data.text import tokenizer as tokenizer_lib
from diloco_jax.data.text import tokenizer_export
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub
from diloco_jax.host.fs import locations
from diloco_jax.models import lora
from diloco_jax.models.options import ROWS_SUFFIX
from diloco_jax.models.options import ModelOptions
from diloco_jax.models.pretrained import architecture
from diloco_jax.models.pretrained import peft_format
from diloco_jax.models.pretrained import weights
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import loading
from diloco_jax.tasks.language_model import LanguageModelTask
from diloco_jax.telemetry import logs


def export(
  workdir: locations.Location,
  out: str | pathlib.Path,
  dtype: str = 'float32',
  *,
  step: int | str | None = None,
  adapter: bool = False,
  tokenizer: str | None = None,
) -> None:
  """Writes weights, configuration and tokenizer that `transformers` loads.

  Args:
    workdir: The directory or URL of a language model run.
    out: A folder that is new or empty. A failed export leaves it so.
    dtype: The type of the stored weights, a key of `weights.DTYPES`.
    step: Selects a milestone, or with 'best' the best model, over the newest.
    adapter: Writes only the LoRA adapters, for PEFT, instead of merging them.
    tokenizer: That of the run's token files, if the run has not named it.

  Raises:
    UserError: The model cannot be expressed, or `out` cannot be used.
  """
  if dtype not in weights.DTYPES:
    expected = f'one of {", ".join(weights.DTYPES)}'
    raise UserError([Problem('--dtype', dtype, expected, '')])
  locations.require_local(out, '--out')
  out = pathlib.Path(out)
  workdir = loading.model_folder(workdir, step)
  run = loading.with_tokenizer(
    loading.configuration(workdir), workdir, tokenizer
  )
  task = loading.language_model(run, 'export')
  if dtype == 'float16' and task.model.gemma_layers and not adapter:
    got = "float16, in which Gemma's activations overflow"
    raise UserError([Problem('--dtype', got, '', 'pass --dtype=bfloat16')])
  if adapter:
    _export_adapter(run, task, workdir, out, dtype, step)
    return
  model, kept = dataclasses.asdict(task.model), RunDir(workdir).provenance
  base = provenance.base_config(kept)
  from_qwen2 = base.get('model_type') == 'qwen2'
  target = architecture.exportable(model, from_qwen2=from_qwen2)
  config = architecture.to_config(target, base) | {
    'max_position_embeddings': loading.context_length(workdir, task),
    'torch_dtype': dtype,
  }
  with _new_folder(out):
    ids = _write_tokenizer(run, task, workdir, out)
    named = _trained(task, workdir, step)
    for path, (a, b) in lora.factors(named).items():
      named[path] = named[path] + np.float32(task.lora.scale) * a @ b.T
    for path, rows in _trained_rows(task, named).items():
      named[path] = np.array(named[path], np.float32)
      _by_token(named, path)[list(task.lora.token_ids)] = rows
    merged = {path: x for path, x in named.items() if not lora.is_adapter(path)}
    weights.write(out, _converted(merged, model, target), dtype)
    # It comes last, so that an interrupted export does not load.
    hub.write_json(out / hub.CONFIG, config | ids)


def _export_adapter(
  run: RunConfig,
  task: LanguageModelTask,
  workdir: pathlib.Path,
  out: pathlib.Path,
  dtype: str,
  step: int | str | None,
) -> None:
  fix = 'leave out --adapter to export the whole model'
  if not task.lora.rank:
    raise UserError([Problem('--adapter', 'a run without lora.rank', '', fix)])
  base = run.checkpoint.base_model or run.init_from
  # An older run has not recorded it.
  while source := pretrained_config.source_run(base, with_model=False):
    earlier = serialization.load(source[0])
    base = earlier.init_from if earlier.lora.rank else pretrained_config.NO_BASE
  if base == pretrained_config.NO_BASE:
    got = (
      f'adapters of the run {run.init_from}, which PEFT cannot load as a base'
    )
    raise UserError([Problem('--adapter', got, '', fix)])
  if 'text_config' in provenance.base_config(RunDir(workdir).provenance):
    got = 'adapters of the language model within a multimodal model'
    raise UserError([Problem('--adapter', got, '', fix)])
  if changed := _changed_from_base(task, workdir):
    got = (
      f'adapters for {", ".join(changed)}, which PEFT would not apply to {base}'
    )
    raise UserError([Problem('--adapter', got, '', fix)])
  with _new_folder(out):
    _write_tokenizer(run, task, workdir, out)
    named = _trained(task, workdir, step)
    peft_format.write(
      out,
      lora.factors(named),
      alpha=task.lora.alpha or 2 * task.lora.rank,
      base=base,
      dtype=dtype,
      tokens=task.lora.token_ids,
      rows=_trained_rows(task, named),
    )
  if task.lora.token_ids:
    logs.remark(
      'export',
      'this adapter includes trained token embeddings, which PEFT loads'
      f' but vLLM and llama.cpp refuse; for those, {fix}',
    )


def _changed_from_base(
  task: LanguageModelTask, workdir: pathlib.Path
) -> list[str]:
  """Returns the settings that differ from those of the published base model."""
  config = provenance.base_config(RunDir(workdir).provenance)
  if not config:
    return []
  base = dataclasses.asdict(ModelOptions())
  base.update(architecture.to_settings(config, 'the base model'))
  own = dataclasses.asdict(task.model)
  changed = [
    f'model.{x}={own[x]}' for x in pretrained_config.ROPE if own[x] != base[x]
  ]
  longest = architecture.with_defaults(config).get('max_position_embeddings')
  context = loading.context_length(workdir, task)
  if isinstance(longest, int) and context > longest:
    changed.append(f'a context of {context} tokens')
  return changed


def _by_token(named: Mapping[str, weights.Array], path: str) -> weights.Array:
  return named[path] if path == 'embed' else named[path].T


def _trained_rows(
  task: LanguageModelTask, named: Mapping[str, weights.Array]
) -> dict[str, weights.Array]:
  """Returns the rows of `lora.tokens` by the path of their table."""
  return {
    x: _by_token(named, x)[list(task.lora.token_ids)] + named[x + ROWS_SUFFIX]
    for x in ('embed', 'lm_head')
    if x + ROWS_SUFFIX in named
  }


def _trained(
  task: LanguageModelTask, workdir: pathlib.Path, step: int | str | None
) -> dict[str, weights.Array]:
  """Returns the parameters by path, if the built-in transformer can use them.

  Raises:
    UserError: The task has other parameters, or computes something else.
  """
  params = loading.load(workdir, task, step=step).params
  leaves = [np.asarray(x) for x in jax.tree.leaves(params)]
  named = dict(zip(algorithm.leaf_names(params), leaves, strict=True))
  if type(task) is LanguageModelTask:
    return named
  plain = LanguageModelTask(task.model, task.data, 0, lora=task.lora)
  known = algorithm.leaf_names(jax.eval_shape(plain.init, jax.random.key(0))[0])
  got = ''
  if odd := sorted(named.keys() ^ set(known)):
    got = (
      f'parameters that the exported architecture lacks: {", ".join(odd[:4])}'
    )
  else:
    tokens = np.arange(min(8, task.data.sequence))[None]
    own, theirs = (jax.jit(x.logits)(params, tokens) for x in (task, plain))
    if not np.allclose(own, theirs, atol=1e-3):
      got = 'a task whose logits differ from those of the exported architecture'
  if got:
    fix = 'use lora.rank for adapters; diloco_jax.load reads any parameters'
    raise UserError([Problem(f'task={type(task).__name__}', got, '', fix)])
  return named


def _ends(config: Mapping[str, object]) -> list[object]:
  ends = config.get('eos_token_id')
  return list(ends) if isinstance(ends, list) else [ends] * (ends is not None)


def _write_tokenizer(
  run: RunConfig,
  task: LanguageModelTask,
  workdir: pathlib.Path,
  out: pathlib.Path,
) -> dict[str, object]:
  """Also writes the generation settings; returns the ids for `config.json`."""
  data, kept = task.data, RunDir(workdir).provenance
  known = tokenizer_lib.of_data(data)
  ids: dict[str, object] = {
    'bos_token_id': None,
    'eos_token_id': known.end,
    'pad_token_id': None,
  }
  if model_record.lacks_tokenizer(workdir, data.tokenizer):
    logs.tell(
      logs.WARNING,
      'the export has no tokenizer, because the model was trained on token files '
      'whose tokenizer was not named. Export it with --tokenizer to add that one, '
      'or with --tokenizer=bytes if the tokens were bytes',
    )
    return ids
  task.has_begin = model_record.read(workdir).has_begin
  tokenizer_export.write(data.tokenizer, out, known.end, task.prefix)
  if data.chat_template:
    shutil.rmtree(out / tokenizer_lib.TEMPLATES, ignore_errors=True)
    (out / chat_template.FILE).write_text(data.chat_template, encoding='utf-8')
  ids['bos_token_id'] = next(iter(task.prefix), None)
  base = architecture.text_config(provenance.base_config(kept))
  file = hub.GENERATION_CONFIG
  generation = hub.read_json(kept / file) if (kept / file).exists() else {}
  # The base model's special tokens hold unless the tokenizer is another one.
  is_own = run.init_from and provenance.tokenizer_path(kept) == run.init_from
  if is_own or known.end in _ends(base) + _ends(generation):
    family = architecture.with_defaults(base)
    # With another end token, the family's defaults are for another tokenizer.
    if known.end in _ends(family):
      size = task.model.vocab
      base = {
        **{k: x for k in ids if (x := family.get(k)) in range(size)},
        **base,
      }
    ids = {
      key: base.get(key, x if key == 'eos_token_id' else None)
      for key, x in ids.items()
    }
    provenance.copy_files(kept, out, (file,))
  else:
    generation = {}
  # Generation must stop at the tokens that ended texts and answers in training.
  stops = _ends(generation) or _ends(ids)
  learned = [known.end]
  with contextlib.suppress(UserError):  # There may be no template.
    learned += chat_template.load(
      data.tokenizer, data.chat_template
    ).stop_tokens
  if missing := [x for x in dict.fromkeys(learned) if x not in (None, *stops)]:
    given = {key: x for key, x in ids.items() if x is not None}
    hub.write_json(
      out / file, given | generation | {'eos_token_id': stops + missing}
    )
  return ids


def _converted(
  named: dict[str, weights.Array],
  model: architecture.Settings,
  target: architecture.Settings,
) -> dict[str, weights.Array]:
  """Returns the parameters of `target`, by path; see `architecture.exportable`."""
  scale = architecture.explicit(model)['embedding_scale']
  if scale != target['embedding_scale']:
    named.setdefault('lm_head', named['embed'].T)
    named['embed'] = named['embed'] * np.float32(scale)
  if target['output_bias']:
    for layer in range(int(model['depth'])):
      for name in ('query', 'key', 'value', 'output'):
        path = f'layers/{layer}/attention/{name}'
        zeros = np.zeros(named[path].shape[1], np.float32)
        named.setdefault(f'{path}_bias', zeros)
  return named


@contextlib.contextmanager
def _new_folder(out: pathlib.Path) -> Iterator[None]:
  """Makes `out`, and takes back what was written if the block fails."""
  where, expected = f'--out={out}', 'a folder that is new or empty'
  try:
    existed = out.exists()
    if existed and (not out.is_dir() or any(out.iterdir())):
      got = 'a folder with files in it' if out.is_dir() else 'a file'
      raise UserError([Problem(where, got, expected, 'name another one')])
    out.mkdir(parents=True, exist_ok=True)
    try:
      yield
    except BaseException:
      for file in out.iterdir():
        shutil.rmtree(file) if file.is_dir() else file.unlink()
      if not existed:
        out.rmdir()
      raise
  except OSError as e:
    expected = 'a folder that can be written, with room for the model'
    raise UserError([Problem(where, str(e), expected, '')]) from e


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  loading.name_code(args.workdir, parser.settings(args))
  export(
    args.workdir,
    args.out,
    args.dtype,
    step=args.step,
    adapter=args.adapter,
    tokenizer=args.tokenizer,
  )
  print(f'exported to {args.out}')  # noqa: T201
  return 0
