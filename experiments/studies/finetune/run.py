"""Fine-tune SmolLM2-135M on islands and with data parallelism, and compare.

  python experiments/studies/finetune/run.py [STAGE ...] [--config.KEY=VALUE ...]

The stages are prepare, islands, data_parallel and measure; by default all of
them run. Each one adds its figures to the results file.
"""

import argparse
import contextlib
import hashlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT))

from diloco_jax.data.text import corpus  # noqa: E402
from diloco_jax.host.fs import hub  # noqa: E402
from experiments import results  # noqa: E402

CONFIG = ROOT / 'experiments' / 'configs' / 'smollm2_135m.py'
RUNS = ('islands', 'data_parallel')
VICTIM = 1
SUMMARY_KEYS = (
  'status', 'wall_s', 'tokens_trained', 'tokens_merged', 'tokens_lost', 'merges', 'effective_h',
  'eval_loss', 'faults',
)  # fmt: skip


def read_json(path):
  return json.loads(path.read_text(encoding='utf-8'))


def prepare(args):
  """Copies this package's source, which is newer than the model's data."""
  for name in 'text', 'held_out':
    (args.workdir / name).mkdir(parents=True)
  digest, size = hashlib.sha256(), 0
  sources = sorted((ROOT / 'diloco_jax').rglob('*.py'))
  for source in sources:
    data = source.read_bytes()
    name = '.'.join(source.relative_to(ROOT).parts)
    folder = 'held_out' if corpus.is_held_out(name) else 'text'
    (args.workdir / folder / name).write_bytes(data)
    digest.update(data)
    size += len(data)
  return {'files': len(sources), 'bytes': size, 'sha256': digest.hexdigest()}


@contextlib.contextmanager
def training(args, name, *flags):
  """Runs `train` in a new directory; yields its process."""
  folder = args.workdir / name
  if folder.exists():
    sys.exit(f'{folder} exists; remove it to repeat this stage')
  command = [
    sys.executable, '-m', 'diloco_jax', 'train', f'--config={CONFIG}',
    f'--workdir={folder}', f'--config.data.path={args.workdir / "text"}',
    f'--config.data.eval_path={args.workdir / "held_out"}',
    *flags, *args.settings,
  ]  # fmt: skip
  with subprocess.Popen(command, cwd=ROOT) as process:
    try:
      yield process
      process.wait()
    finally:
      process.terminate()
  if process.returncode:
    sys.exit(f'train exited with code {process.returncode}')


def summary(folder):
  found = read_json(folder / 'summary.json')
  return {key: found[key] for key in SUMMARY_KEYS}


def kill_if_halfway(folder):
  """Kills the victim once it has done half of its steps; returns its step."""
  try:
    steps = read_json(folder / 'config.json')['config']['steps']
    rows = (folder / 'metrics' / f'island_{VICTIM}.jsonl').read_text('utf-8')
    step = json.loads(rows.splitlines()[-1])['step']
    processes = read_json(folder / 'processes.json')
  except (OSError, ValueError, IndexError, KeyError):
    return None  # The run is starting, or a row is being written.
  if step >= steps // 2:
    for x in processes:
      if (x['role'], x['index'], x['ended_s']) == ('island', VICTIM, None):
        os.kill(x['pid'], signal.SIGKILL)
        return step
  return None


def islands(args):
  """Trains on two islands, one of which gets SIGKILL halfway."""
  folder, killed_at = args.workdir / 'islands', None
  with training(args, 'islands') as process:
    while killed_at is None and process.poll() is None:
      time.sleep(0.2)
      killed_at = kill_if_halfway(folder)
  if killed_at is None:
    sys.exit('the run ended before an island could be killed')
  return summary(folder) | {'killed_at_step': killed_at}


def data_parallel(args):
  """Trains one program with both islands' batches, on all cores."""
  flags = ('--config.preset=data_parallel', '--config.launch.pin_cores=false')
  with training(args, 'data_parallel', *flags):
    pass
  return summary(args.workdir / 'data_parallel')


def held_out_loss(model_folder, texts, sequence):
  """Returns the mean cross-entropy in nats per token, and the token count.

  The model, the tokenizer and the loss are those of `transformers` and PyTorch.
  """
  import torch
  import transformers

  tokenizer = transformers.AutoTokenizer.from_pretrained(model_folder)
  model = transformers.AutoModelForCausalLM.from_pretrained(
    model_folder, dtype=torch.float32
  )
  ids = []
  for text in texts:
    ids += [*tokenizer(text)['input_ids'], tokenizer.eos_token_id]
  total = 0.0
  with torch.inference_mode():
    for start in range(0, len(ids) - 1, sequence):
      window = torch.tensor(ids[start : start + sequence + 1])
      logits = model(window[None, :-1]).logits[0]
      total += torch.nn.functional.cross_entropy(
        logits, window[1:], reduction='sum'
      ).item()
  return total / (len(ids) - 1), len(ids) - 1


def measure(args):
  """Exports the finished runs, and measures them and the original model."""
  done = [x for x in RUNS if (args.workdir / x / 'summary.json').exists()]
  if not done:
    sys.exit(f'{args.workdir} holds no finished run')
  config = read_json(args.workdir / done[0] / 'config.json')['config']
  models = {
    'original': hub.fetch(config['init_from'], ['*.json', '*.safetensors'])
  }
  for name in done:
    models[name] = args.workdir / f'{name}_export'
    shutil.rmtree(models[name], ignore_errors=True)
    command = [
      sys.executable, '-m', 'diloco_jax', 'export',
      f'--workdir={args.workdir / name}', f'--out={models[name]}',
    ]  # fmt: skip
    subprocess.run(command, cwd=ROOT, check=True)
  texts = [
    path.read_text(encoding='utf-8')
    for path in sorted((args.workdir / 'held_out').iterdir())
  ]
  losses, found = {}, {'model': config['init_from'], 'files': len(texts)}
  for name, folder in models.items():
    losses[name], found['tokens'] = held_out_loss(
      folder, texts, config['data']['sequence']
    )
    print(
      f'{name}: held-out loss {losses[name]:.4f} nats per token', flush=True
    )
  if len(done) == len(RUNS):
    gains = [losses['original'] - losses[name] for name in RUNS]
    found['share_of_data_parallel_improvement'] = gains[0] / gains[1]
  return found | {'held_out_loss': losses}


STAGES = {x.__name__: x for x in (prepare, islands, data_parallel, measure)}


def main():
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('stages', nargs='*', help=', '.join(STAGES))
  parser.add_argument('--workdir', type=pathlib.Path, default='runs/finetune')
  parser.add_argument(
    '--results',
    type=pathlib.Path,
    default=pathlib.Path(__file__).with_name('results.json'),
  )
  settings = [x for x in sys.argv[1:] if x.startswith('--config.')]
  args = parser.parse_args([x for x in sys.argv[1:] if x not in settings])
  args.settings, args.workdir = settings, args.workdir.absolute()
  if unknown := set(args.stages) - set(STAGES):
    parser.error(f'unknown stages: {", ".join(sorted(unknown))}')
  for name in args.stages or STAGES:
    found = STAGES[name](args) | {'commit': results.commit()}
    if name in RUNS:
      found['settings'] = settings
    earlier = read_json(args.results) if args.results.exists() else {}
    hub.write_json(args.results, earlier | {name: found})
    print(f'{name}: {json.dumps(found)}', flush=True)


if __name__ == '__main__':
  main()
