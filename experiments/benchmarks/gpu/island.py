"""Times a real island and its syncer against the bare step, and then kills it.

`diloco-jax train` starts both, with the exchange of the `pretrain_*` configs and with
the default checkpoints and evaluations. The rate is that of the island's own log.
"""

import contextlib
import sys

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.analysis import reader
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import launcher
from experiments.benchmarks.gpu import models
from experiments.benchmarks.gpu import step

SETTINGS = {
  'islands': 1,
  'steps': 1_000_000,
  'inner.lr': 3e-4,
  'sync.period': 48,
  'sync.fragments': 8,
  'sync.upload': 'int4',
  'sync.download': 'int4',
  'checkpoint.keep': 1,  # Three checkpoints of 1 B parameters take 51 GB.
}
_TOY_SETTINGS = {'checkpoint.every_s': 1.0, 'launch.step_floor_ms': 10.0}
_UNTIMED_STEPS = 12
_TIMED_S, _TOY_TIMED_S = 50.0, 3.0


def main(name: str) -> None:
  model, is_toy = models.MODELS[name], name == models.TOY
  bare_per_s = step.measure_apart(name, SETTINGS)
  settings = model.settings | SETTINGS | (_TOY_SETTINGS if is_toy else {})
  settings['data.path'] = model.corpus(job.folder())
  flags = launcher.flags(launcher.default_config(), settings)
  run = launcher.Run(flags, job.folder() / 'run')
  with contextlib.closing(run):
    run.wait_for(lambda: any(x['step'] > _UNTIMED_STEPS for x in run.rows(1)))
    first = run.rows(1)[-1]
    end_s = first['t_s'] + (_TOY_TIMED_S if is_toy else _TIMED_S)
    run.wait_for(
      lambda: run.has_checkpoint() and run.rows(1)[-1]['t_s'] > end_s
    )
    last = run.rows(1)[-1]
    killed_s = run.kill('island')
    run.wait_for(lambda: run.rows(2))
    after = run.rows(2)[0]
    for row in run.rows(1):
      print({k: row[k] for k in ('t_s', 'step', 'step_time_s', 'exchange_s')})
    start = list(reader.read_rows(RunDir(run.workdir).starts(0)))[-1]
  tokens = last['tokens'] - first['tokens']
  tokens_per_s = tokens / (last['t_s'] - first['t_s'])
  # A row may hold several steps, and is written after the last of them.
  later_s = (after['steps'] - 1) * model.rows * model.length / bare_per_s
  job.finish(
    **job.beside_bare(model, tokens_per_s, bare_per_s),
    timed_s=last['t_s'] - first['t_s'],
    kill_to_step_s=after['t_s'] - later_s - killed_s,
    rejoin=start,
  )


if __name__ == '__main__':
  main(*sys.argv[1:])
