"""Compares `plan` and a stand-in with real islands on links that the kernel shapes.

  python -m experiments.benchmarks.planned_run

It needs `tc`, user namespaces and about ten minutes. Three invited islands with emulated
steps read the syncer's corpus. One link fits the period, and the other is too slow for
it. The results go to planned_run.json.
"""

import json
import pathlib
import socket
import subprocess
import sys
import tempfile
import time
import types

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.event_log import tape
from experiments import results
from experiments.benchmarks.peers_lib import isolation
from experiments.benchmarks.peers_lib import links

ISLANDS, LINKS_MBPS = 3, (4.0, 0.8)
_PROGRAM = (sys.executable, '-m', 'diloco_jax')


def get_config(width: str = '384') -> ConfigDict:
  """Returns a model whose steps take little of their emulated time."""
  config = config_lib.default_config()
  config.islands, config.steps = ISLANDS, 384
  config.model.width = int(width)
  config.model.vocab, config.sync.fragments = 1024, 8
  config.sync.upload = config.sync.download = 'int4'
  config.data.batch, config.data.sequence = 1, 16
  config.launch.step_floor_ms = 400.0
  config.metrics.eval_on, config.metrics.status_port = 'evaluator', -1
  config.metrics.final_eval_tokens = 256
  return config


def _host(island: int | None = None) -> str:
  return f'10.0.0.{1 if island is None else island + 2}'


def _output(*words: str) -> str:
  return subprocess.check_output([*_PROGRAM, *words], text=True)


def _figures(run: pathlib.Path) -> dict[str, float]:
  summary = json.loads((run / 'summary.json').read_text('utf-8'))
  lines = [*tape.iterate_tape(RunDir(run).syncer_tape, events=False)]
  times = [x['t_s'] for x in lines if x['kind'] in ('admitted', 'finished')]
  return {
    'seconds': times[-1] - times[ISLANDS - 1],
    'bytes_up': summary['bytes_up'],
    'bytes_down': summary['bytes_down'],
    'period_steps': summary['effective_h'],
  }


def _real(folder: pathlib.Path, flags: list[str], mbps: float) -> None:
  shape = types.SimpleNamespace(link_mbps=mbps, workers=ISLANDS)
  prefixes = links.set_up(types.SimpleNamespace(shape=shape, host=_host))
  workdir = f'--workdir={folder}/real'
  words = ['syncer', *flags, workdir, f'--advertise={_host()}:8476']
  processes = [subprocess.Popen([*_PROGRAM, *words])]
  while socket.socket().connect_ex((_host(), 8476)):
    time.sleep(1)
  for k in range(ISLANDS):
    _output(
      'invite',
      workdir,
      f'--name={k}',
      f'--out={folder}/{k}.invite',
      '--share_data',
    )
  for k, prefix in enumerate(prefixes):
    words = [
      'island',
      f'--invite={folder}/{k}.invite',
      f'--workdir={folder}/{k}',
    ]
    words.append(f'--config.data.cache_dir={folder}/cache{k}')
    processes.append(subprocess.Popen([*prefix, *_PROGRAM, *words]))
  assert {x.wait() for x in processes} == {0}


def _trial(folder: pathlib.Path, mbps: float) -> None:
  isolation.set_up()
  config = f'--config={__file__}'
  text = f'--config.data.path={json.__path__[0]}/decoder.py'
  _output('tokenize', config, text, f'--out={folder}/tokens')
  flags = [f'--config.data.path={folder}/tokens', '--config.sync.period=48']
  plan = json.loads(
    _output('plan', config, *flags, f'--link_mbps={mbps}', '--json')
  )
  _real(folder, [config, *flags], mbps)
  _output(
    'train', f'{config}:32', *flags, f'--workdir={folder}/stand_in',
    '--config.launch.runtime=virtual', f'--config.launch.stand_in_for={__file__}',
    f'--config.launch.bandwidth_mbps={mbps}',
  )  # fmt: skip
  totals = plan['totals']
  totals['period_steps'] = totals['period_s'] / plan['step_s']
  real = _figures(folder / 'real')
  row = {
    'link_mbps': mbps,
    'commit': results.commit(),
    'real': real,
    'plan': {name: totals[name] for name in real},
    'stand_in': _figures(folder / 'stand_in'),
  }
  (folder / 'row.json').write_text(json.dumps(row), 'utf-8')


def main() -> None:
  if sys.argv[1:]:
    _trial(pathlib.Path(sys.argv[1]), float(sys.argv[2]))
    return
  rows = []
  for mbps in LINKS_MBPS:
    with tempfile.TemporaryDirectory() as folder:
      words = [sys.executable, '-m', __spec__.name, folder, str(mbps)]
      subprocess.run([*isolation.UNSHARE, *words], check=True)
      rows.append(json.loads(pathlib.Path(folder, 'row.json').read_bytes()))
  text = json.dumps(rows, indent=1)
  pathlib.Path(__file__).with_suffix('.json').write_text(text + '\n', 'utf-8')
  print(text)


if __name__ == '__main__':
  main()
