"""Trains one trial of the comparison of methods; `trials.py` chooses them.

The corpus is the source code of the installed Python packages, which a machine
without a network has too.
"""

import hashlib
import json
import math
import os
import pathlib
import sys
import sysconfig
import time

from ml_collections import ConfigDict

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main as command_line
from diloco_jax.config import method as method_lib
from diloco_jax.config import schema
from diloco_jax.data.text.token_cache import folders
from diloco_jax.data.text.token_cache import prepared
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import models
from experiments.benchmarks.gpu import trials

ISLANDS, PERIOD, STEPS = 8, 24, 768  # 50.3 M tokens at the real size.
TRACE_ISLANDS, TRACE_SPEEDUP = 13, 60.0  # Its mean size; a step is a minute.
CORPUS_BYTES = 280_000_000
_FILE_BYTES = range(500, 400_000)
_ELASTIC = {
  'parallel_muon': 'parallel_elastic_muon',
  'parallel_adamw': 'parallel_elastic',
}


def _write_text(path: pathlib.Path, limit: int, roots: list[str]) -> None:
  """Writes distinct Python files as JSON Lines, in the order of their hashes."""
  texts = {}
  for root in roots:
    for file in pathlib.Path(root).rglob('*.py'):
      if file.is_file() and file.stat().st_size in _FILE_BYTES:
        data = file.read_bytes()
        texts[hashlib.sha256(data).digest()] = data
  with path.open('w', encoding='utf-8') as out:
    for key in sorted(texts):
      print(json.dumps({'text': texts[key].decode(errors='replace')}), file=out)
      limit -= len(texts[key])
      if limit <= 0:
        break


def _tokens(name: str) -> str:
  """Returns the token folder, which the first of the jobs makes."""
  root = pathlib.Path(os.environ[trials.CORPUS_VARIABLE], name)
  out, text = root / 'tokens', root / 'text.jsonl'
  with folders.locked(root, lambda: None):
    if prepared.stored(str(out)) is None:
      if name == models.TOY:
        _write_text(text, 200_000, [json.__path__[0]])
      else:
        roots = [sysconfig.get_path(x) for x in ('purelib', 'stdlib')]
        _write_text(text, CORPUS_BYTES, roots)
      words = [
        'tokenize', '--config=tiny', '--train_tokenizer', f'--out={out}',
        f'--config.data.path={text}',
        f'--config.model.vocab={models.MODELS[name].vocab}',
      ]  # fmt: skip
      if code := command_line.main(['', *words]):
        sys.exit(code)
  return str(out)


def _config(name: str, trial: trials.Trial) -> tuple[ConfigDict, float]:
  """Returns a trial's config, and its first learning rate."""
  is_toy = name == models.TOY
  config = models.MODELS[name].config(
    {
      'islands': ISLANDS,
      'method': trial.method,
      'seed': trial.seed,
      'steps': 8 if is_toy else STEPS,
      'sync.period': 4 if is_toy else PERIOD,
      'data.path': _tokens(name),
      'launch.runtime': 'virtual',
      'metrics.brief': True,
      'metrics.tensorboard': False,
      'metrics.final_eval_tokens': 1024 if is_toy else 1 << 20,
    }
  )
  defaults = schema.to_flat(config_lib.resolve(config))
  rates = {
    path.partition('.')[2]: defaults[path] * 2.0**trial.power
    for path in method_lib.declared_rates(trial.method)
  }
  config.method_args = rates
  if trial.pool == trials.SPOT:
    config.method = _ELASTIC.get(trial.method, trial.method)
    config.chaos = os.environ[trials.TRACE_VARIABLE]
    config.chaos_speedup = TRACE_SPEEDUP
    config.steps = math.ceil(config.steps * ISLANDS / TRACE_ISLANDS)
    config.islands = TRACE_ISLANDS
    config.sync.reconnect_s = 0.1  # A preemption is noticed within a step.
    config.checkpoint.every_s = 0.0  # A machine is lost with its disk.
  return config, next(iter(rates.values()))


def main(name: str, *words: str) -> None:
  trial = trials.Trial.parse(words)
  config, rate = _config(name, trial)
  corpus = prepared.stored(config.data.path)
  assert corpus is not None
  began = time.monotonic()
  summary = diloco_jax.run(None, config, 'virtual').summary
  loss = summary['eval_loss']
  job.finish(
    **trial._asdict(),
    rate=rate,
    # As text, it keeps the digits that `finish` would round away.
    eval_loss=f'{loss:.5f}',
    bits_per_byte=summary['eval_bits_per_byte'],
    tokens=summary['tokens_trained'],
    corpus=corpus.fingerprint[:12],
    corpus_tokens=corpus.tokens('train'),
    wall_s=time.monotonic() - began,
  )


if __name__ == '__main__':
  main(*sys.argv[1:])
