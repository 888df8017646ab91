"""Measure the memory, rate and second start of the token cache.

  python experiments/benchmarks/corpus/run.py [--sizes=0.3,3] [--folder=DIR] [--smoke]

Each size is measured in new processes. The results go to results.json.

The corpus is one JSON Lines file of generated documents, in the page cache, and the
tokenizer is a BPE model for it. The memory is the resident anonymous memory of all
processes. The library's rate is that of `encode_batch_fast` on 50 MB in memory.
"""

import argparse
import itertools
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time

import numpy as np
import psutil

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[2]))

from diloco_jax.data.options import DataOptions  # noqa: E402
from diloco_jax.data.text import token_cache  # noqa: E402
from experiments import results  # noqa: E402

VOCAB = 16384
SAMPLE_BYTES = 50e6  # For the library's own rate, before and after.
LIBRARY_BATCH = 1024  # Documents.


def invented_text() -> str:
  """Returns about 10 MB of random words with Zipf frequencies."""
  rng = np.random.default_rng(0)
  letters = list('eeettaaooiinnsshrdlcumwfgypbvké')
  lengths = rng.integers(4, 15, 4000)
  words = [''.join(rng.choice(letters, n)) for n in lengths]
  words[5], words[9] = 'so,', 'end.\n'
  weights = 1 / np.arange(3, len(words) + 3)
  chosen = rng.choice(len(words), 1_000_000, p=weights / weights.sum())
  return ' '.join([words[k] for k in chosen])


def write_corpus(file: pathlib.Path, text: str, size: float) -> None:
  """Writes distinct documents of about 3 kB, cut from `text`, as JSON Lines."""
  rng = np.random.default_rng(1)
  starts = rng.integers(0, len(text) - 100_000, 10_000)
  lengths = rng.lognormal(7.5, 1.0, len(starts)).astype(int).clip(50, 100_000)
  bodies = [
    json.dumps(text[a : a + n], ensure_ascii=False)[1:].encode()
    for a, n in zip(starts, lengths, strict=True)
  ]
  with open(file, 'wb') as out:
    for number, body in enumerate(itertools.cycle(bodies)):
      size -= out.write(
        b'{"id": %d, "text": "%d %b}\n' % (number, number, body)
      )
      if size <= 0:
        break


def write_tokenizer(file: pathlib.Path, text: str) -> None:
  import tokenizers

  made = tokenizers.Tokenizer(tokenizers.models.BPE())
  made.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
  trainer = tokenizers.trainers.BpeTrainer(
    vocab_size=VOCAB, special_tokens=['<|endoftext|>'], show_progress=False
  )
  made.train_from_iterator([text[:2_000_000], '0123456789'], trainer)
  made.save(str(file))


def options_of(folder: pathlib.Path) -> DataOptions:
  return DataOptions(
    path=str(folder / 'corpus.jsonl'),
    tokenizer=str(folder / 'tokenizer.json'),
    cache_dir=str(folder / 'cache'),
    sequence=1024,
  )


def library(folder: pathlib.Path) -> dict[str, float]:
  """Times the library's fastest batch call on documents in memory."""
  import tokenizers

  options = options_of(folder)
  model = tokenizers.Tokenizer.from_file(options.tokenizer)
  with open(options.path, 'rb') as file:
    texts = [json.loads(x)['text'] for x in file.readlines(int(SAMPLE_BYTES))]
  model.encode_batch_fast(texts[:LIBRARY_BATCH])  # Starts its threads.
  tokens, start = 0, time.perf_counter()
  for k in range(0, len(texts), LIBRARY_BATCH):
    batch = texts[k : k + LIBRARY_BATCH]
    tokens += sum(map(len, model.encode_batch_fast(batch)))
  return {'tokens': tokens, 'seconds': time.perf_counter() - start}


def prepare(folder: pathlib.Path) -> dict[str, float]:
  """Times the whole preparation, from listing the input to the manifest."""
  start = time.perf_counter()
  made = token_cache.prepare(options_of(folder), vocab=VOCAB)
  return {
    'tokens': made.tokens('train') + made.tokens('test'),
    'seconds': time.perf_counter() - start,
  }


def second_start(folder: pathlib.Path) -> dict[str, float]:
  """Times a language model task from its creation to its first batch."""
  from diloco_jax.data import samples
  from diloco_jax.models import transformer
  from diloco_jax.tasks import language_model

  start = time.perf_counter()
  task = language_model.LanguageModelTask(
    transformer.ModelOptions(vocab=VOCAB), options_of(folder), 0
  )
  next(task.batches('train', samples.Lease(0, 1, 0, -1)))
  return {'seconds': time.perf_counter() - start}


STAGES = {x.__name__: x for x in (library, prepare, second_start)}


def anonymous_bytes(process: psutil.Process) -> int:
  """Returns the resident anonymous memory of a process and its descendants."""
  total = 0
  try:
    for member in [process, *process.children(recursive=True)]:
      memory = member.memory_info()
      total += memory.rss - memory.shared  # RssAnon on Linux.
  except psutil.NoSuchProcess:
    pass
  return total


def run_stage(stage: str, folder: pathlib.Path) -> dict[str, float]:
  """Runs a stage in a new process and samples its memory every 50 ms."""
  command = [sys.executable, __file__, f'--stage={stage}', f'--folder={folder}']
  with subprocess.Popen(command, stdout=subprocess.PIPE) as child:
    process, peak = psutil.Process(child.pid), 0
    while child.poll() is None:
      peak = max(peak, anonymous_bytes(process))
      time.sleep(0.05)
    if child.returncode:
      raise subprocess.CalledProcessError(child.returncode, command)
    return {**json.loads(child.stdout.read()), 'peak_bytes': peak}


def measure(size_gb: float, text: str, parent: str | None) -> dict[str, float]:
  with tempfile.TemporaryDirectory(dir=parent) as name:
    folder = pathlib.Path(name)
    write_tokenizer(folder / 'tokenizer.json', text)
    write_corpus(folder / 'corpus.jsonl', text, size_gb * 1e9)
    before, made, after, again = (
      run_stage(stage, folder)
      for stage in ('library', 'prepare', 'library', 'second_start')
    )
  return {
    'size_gb': size_gb,
    'tokens': made['tokens'],
    'prepare_s': made['seconds'],
    'peak_anonymous_bytes': made['peak_bytes'],
    'tokens_per_s': made['tokens'] / made['seconds'],
    'library_before_tokens_per_s': before['tokens'] / before['seconds'],
    'library_after_tokens_per_s': after['tokens'] / after['seconds'],
    'second_start_s': again['seconds'],
  }


def table(rows: list[dict[str, float]]) -> str:
  """Returns the results as a Markdown table."""
  own = np.array([x['tokens_per_s'] for x in rows])
  reference = np.array([
    (x['library_before_tokens_per_s'] + x['library_after_tokens_per_s']) / 2
    for x in rows
  ])  # fmt: skip
  peak = np.array([x['peak_anonymous_bytes'] for x in rows])
  again = np.array([x['second_start_s'] for x in rows])
  metrics = {
    'Peak anonymous memory, GB': peak / 1e9,
    'Peak memory relative to the lowest': peak / peak.min(),
    'Second start to first batch, s': again,
    'Preparation, million tokens/s': own / 1e6,
    'Library alone, million tokens/s': reference / 1e6,
    'Rate relative to the library': own / reference,
  }
  header = ['Metric', *(f'{x["size_gb"]:g} GB' for x in rows)]
  lines = [header, ['---'] * len(header)]
  for name, values in metrics.items():
    lines.append([name, *(f'{x:.2f}' for x in values)])
  return '\n'.join(f'| {" | ".join(line)} |' for line in lines)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument(
    '--sizes',
    type=lambda text: [float(x) for x in text.split(',')],
    default='0.3,3',
    help='corpus sizes in GB',
  )
  parser.add_argument('--folder', help='where to put the temporary files')
  parser.add_argument(
    '--smoke', action='store_true', help='measure 20 MB and record nothing'
  )
  parser.add_argument('--stage', choices=STAGES, help=argparse.SUPPRESS)
  args = parser.parse_args()
  if args.stage:
    print(json.dumps(STAGES[args.stage](pathlib.Path(args.folder))))
    return
  text, rows = invented_text(), []
  for size in [0.02] if args.smoke else args.sizes:
    rows.append(measure(size, text, args.folder))
    print(json.dumps(rows[-1]), flush=True)
  print(table(rows))
  if args.smoke:
    return
  cores, commit = len(os.sched_getaffinity(0)), results.commit()
  stored = {'commit': commit, 'cores': cores, 'sizes': rows}
  (HERE / 'results.json').write_text(json.dumps(stored, indent=2) + '\n')


if __name__ == '__main__':
  main()
