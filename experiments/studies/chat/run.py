"""Teach SmolLM2-135M-Instruct a chat task with LoRA, and check the exports.

  python experiments/studies/chat/run.py [STAGE ...] [--config.KEY=VALUE ...]

The stages are prepare, islands, data_parallel, full, measure and harness; by
default all of them run. Each one adds its figures to the results file.
"""

import argparse
from collections.abc import Callable, Sequence
import contextlib
import json
import pathlib
import re
import shutil
import subprocess
import sys
import time
from typing import TYPE_CHECKING

ROOT = pathlib.Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT))

from diloco_jax.host.fs import hub  # noqa: E402
from experiments import results  # noqa: E402
from experiments.studies.chat import orders  # noqa: E402
from experiments.studies.finetune import run as finetune  # noqa: E402

if TYPE_CHECKING:
  import transformers

Figures = dict[str, object]
HERE = pathlib.Path(__file__).resolve().parent
CLI = (sys.executable, '-m', 'diloco_jax')
RUNS = ('islands', 'data_parallel', 'full')
ANSWER_TOKENS = 24


def prepare(args: argparse.Namespace) -> Figures:
  """Generates the conversations and the held-out questions."""
  orders.write(args.workdir / 'data')
  return {'conversations': orders.TRAIN, 'questions': orders.TEST}


def _note_peaks(folder: pathlib.Path, peaks: dict[int, int]) -> None:
  """Updates the peak resident memory of each island's process, in bytes."""
  with contextlib.suppress(OSError, ValueError):
    for x in finetune.read_json(folder / 'processes.json'):
      if x['role'] == 'island' and x['ended_s'] is None:
        status = pathlib.Path(f'/proc/{x["pid"]}/status').read_text('utf-8')
        if match := re.search(r'VmHWM:\s*(\d+) kB', status):
          peaks[x['pid']] = int(match[1]) * 1024


def _train(
  args: argparse.Namespace, name: str, *flags: str, kills: bool
) -> Figures:
  folder = args.workdir / name
  if folder.exists():
    sys.exit(f'{folder} exists; remove it to repeat this stage')
  command = [
    *CLI, 'train', '--config=smollm2_135m_chat', f'--workdir={folder}',
    f'--config.data.path={args.workdir / "data" / "train.jsonl"}',
    *flags, *args.settings,
  ]  # fmt: skip
  peaks: dict[int, int] = {}
  killed_at = None
  with subprocess.Popen(command, cwd=ROOT) as process:
    try:
      while process.poll() is None:
        time.sleep(0.2)
        _note_peaks(folder, peaks)
        if kills and killed_at is None:
          killed_at = finetune.kill_if_halfway(folder)
    finally:
      process.terminate()
  if process.returncode or (kills and killed_at is None):
    sys.exit(f'train exited with code {process.returncode}, or too early')
  summary = finetune.read_json(folder / 'summary.json')
  figures: Figures = finetune.summary(folder)
  return figures | {
    'killed_at_step': killed_at,
    'traffic_bytes': summary['bytes_up'] + summary['bytes_down'],
    'island_peak_bytes': max(peaks.values()),
    'settings': args.settings,
  }


def islands(args: argparse.Namespace) -> Figures:
  """Trains adapters on two islands, one of which gets SIGKILL halfway."""
  return _train(args, 'islands', kills=True)


def data_parallel(args: argparse.Namespace) -> Figures:
  """Trains adapters in one program with both islands' batches."""
  flags = '--config.preset=data_parallel', '--config.launch.pin_cores=false'
  return _train(args, 'data_parallel', *flags, kills=False)


def full(args: argparse.Namespace) -> Figures:
  """Like `islands`, but trains the whole model."""
  flags = '--config.lora.rank=0', '--config.inner.lr=3e-4'
  return _train(args, 'full', *flags, kills=True)


def _export(args: argparse.Namespace, name: str, *flags: str) -> pathlib.Path:
  out: pathlib.Path = (
    args.workdir / f'{name}_{"adapter" if flags else "export"}'
  )
  shutil.rmtree(out, ignore_errors=True)
  where = f'--workdir={args.workdir / name}', f'--out={out}'
  subprocess.run([*CLI, 'export', *where, *flags], cwd=ROOT, check=True)
  return out


def score(
  model: 'transformers.PreTrainedModel',
  folder: pathlib.Path,
  rows: list[dict[str, str]],
  history: Sequence[dict[str, str]] = (),
) -> Figures:
  """Answers greedily, with the folder's own template and stop tokens."""
  import transformers

  tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
  tokenizer.padding_side = 'left'
  inputs = tokenizer.apply_chat_template(
    [[*history, {'role': 'user', 'content': x['prompt']}] for x in rows],
    add_generation_prompt=True,
    padding=True,
    return_tensors='pt',
  )
  made = model.generate(**inputs, max_new_tokens=ANSWER_TOKENS, do_sample=False)
  made = made[:, inputs['input_ids'].shape[1] :]
  answers = tokenizer.batch_decode(made, skip_special_tokens=True)
  right = [x == y['completion'] for x, y in zip(answers, rows, strict=True)]
  stopped = (made == tokenizer.eos_token_id).any(1).tolist()
  return {
    'exact_match': sum(right) / len(rows),
    'stopped': sum(stopped) / len(rows),
    'first_answer': answers[0],
  }


def _logit_error(
  model: 'transformers.PreTrainedModel',
  run: pathlib.Path,
  rows: list[dict[str, str]],
) -> float:
  """Returns the largest difference from the logits of the run itself."""
  import numpy as np
  import torch

  import diloco_jax
  from diloco_jax.data.text import chat_template
  from diloco_jax.data.text.inputs.base import Conversation

  ours = diloco_jax.load(run)
  turns = [
    {'role': role, 'content': x[key]}
    for x in rows[:4]
    for role, key in (('user', 'prompt'), ('assistant', 'completion'))
  ]
  template = chat_template.load(ours.task.data.tokenizer)
  rendered = template.rendered(Conversation(turns, None, 'the study'))
  ((ids, _),) = template.tokenized([rendered])
  tokens = ids.astype(np.int32)[None]
  with torch.inference_mode():
    theirs = model(torch.tensor(tokens)).logits.numpy()
  return float(np.abs(ours.task.logits(ours.params, tokens) - theirs).max())


def measure(args: argparse.Namespace) -> Figures:
  """Exports the finished runs, and scores them with `transformers` and PEFT."""
  import peft
  import torch
  import transformers

  def load(folder: pathlib.Path) -> transformers.PreTrainedModel:
    auto = transformers.AutoModelForCausalLM
    return auto.from_pretrained(folder, dtype=torch.float32)

  lines = (args.workdir / 'data' / 'test.jsonl').read_text('utf-8').splitlines()
  rows = [json.loads(x) for x in lines]
  run = args.workdir / 'islands'
  name = finetune.read_json(run / 'config.json')['config']['init_from']
  base = hub.fetch(name, ['*.json', '*.safetensors'])
  found = {'original': score(load(base), base, rows) | {'model': name}}
  adapter = _export(args, 'islands', '--adapter')
  model = peft.PeftModel.from_pretrained(load(base), adapter)
  error = {'max_logit_error': _logit_error(model, run, rows)}
  found['islands_peft'] = score(model, adapter, rows) | error
  for name in RUNS:
    if (args.workdir / name / 'summary.json').exists():
      out = _export(args, name)
      model = load(out)
      error = {
        'max_logit_error': _logit_error(model, args.workdir / name, rows)
      }
      found[name] = score(model, out, rows) | error
  return dict(found)


def harness_score(model: pathlib.Path, data: pathlib.Path) -> float:
  """Returns lm-evaluation-harness's exact match on `data`/test.jsonl."""
  out = model.with_name(f'{model.name}_scores')
  shutil.rmtree(out, ignore_errors=True)
  command = [
    sys.executable, '-m', 'lm_eval', '--model=hf',
    f'--model_args=pretrained={model},dtype=float32', '--apply_chat_template',
    '--tasks=orders', f'--include_path={HERE / "lm_eval"}', '--device=cpu',
    '--batch_size=25', f'--output_path={out}',
  ]  # fmt: skip
  subprocess.run(command, cwd=data, check=True)
  (file,) = out.rglob('results*.json')
  scores = finetune.read_json(file)['results']['orders']
  return float(scores['exact_match,none'])


def harness(args: argparse.Namespace) -> Figures:
  """Scores the merged export of `islands` with lm-evaluation-harness."""
  model = _export(args, 'islands')
  return {'exact_match': harness_score(model, args.workdir / 'data')}


STAGES: dict[str, Callable[[argparse.Namespace], Figures]] = {
  x.__name__: x
  for x in (prepare, islands, data_parallel, full, measure, harness)
}


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('stages', nargs='*', help=', '.join(STAGES))
  parser.add_argument('--workdir', type=pathlib.Path, default='runs/chat')
  parser.add_argument(
    '--results', type=pathlib.Path, default=HERE / 'results.json'
  )
  settings = [x for x in sys.argv[1:] if x.startswith('--config.')]
  args = parser.parse_args([x for x in sys.argv[1:] if x not in settings])
  args.settings, args.workdir = settings, args.workdir.absolute()
  if unknown := set(args.stages) - set(STAGES):
    parser.error(f'unknown stages: {", ".join(sorted(unknown))}')
  for name in args.stages or STAGES:
    found = STAGES[name](args) | {'commit': results.commit()}
    earlier = finetune.read_json(args.results) if args.results.exists() else {}
    hub.write_json(args.results, earlier | {name: found})
    print(f'{name}: {json.dumps(found)}', flush=True)


if __name__ == '__main__':
  main()
