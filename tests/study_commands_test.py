"""Each documented command of a study gets as far as its first training run.

It runs in a copy of `experiments/` without the stored results, so that it has work to
do, unless it repeats them. A command that only reads results must finish.
"""

import hashlib
import importlib
import importlib.util
import os
import pathlib
import pkgutil
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import traceback
import types

import pytest

ROOT = pathlib.Path(__file__).parents[1]
READERS = ('.report', 'tables.py', 'merged_once.py')
QUICK = ('scavenging/run.py', 'table4/run.py')  # They finish without any WORK.
TOO_LARGE = 'published.run'  # It refuses a CPU, before it needs the network.
# A command has started once it calls one of these.
WORK = (
  'diloco_jax.algorithm:diloco',
  'diloco_jax.training.trainer:Trainer.__init__',
  'diloco_jax.runtimes.virtual.engine.world:World.__init__',
  'diloco_jax.planner.fleet.model:simulate',
  'huggingface_hub:snapshot_download',
  'multiprocessing.process:BaseProcess.start',
)
IMPORTED = (
  'diloco_jax.sweeps.reuse',
  'diloco_jax.runtimes.running',
)
STARTED = 77


def commands():
  pages = [*(ROOT / 'experiments').rglob('*.md')]
  texts = (x.read_text() for x in pages if 'benchmarks' not in x.parts)
  pattern = r'(?m)^(?:python |diloco-jax sweep ).*experiments.*'
  lines = (x for y in texts for x in re.findall(pattern, y.replace('\\\n', '')))
  if not importlib.util.find_spec('datasets'):  # It is in the extra `hf`.
    lines = (x for x in lines if TOO_LARGE not in x)
  return sorted(set(lines))


def _write_trace(pool, name):
  """Writes a small trace that passes for the public one, which is not shipped."""
  events = '0,add,a', '0,add,b', f'3600000,add,{pool}', '7200000,remove,a'
  data = ''.join(f'{x}\n' for x in events).encode()
  pathlib.Path(name).write_bytes(data)
  wanted = runpy.run_path('experiments/studies/traces/run.py')['SHA256'][pool]
  sha256, fake = hashlib.sha256, types.SimpleNamespace(hexdigest=lambda: wanted)
  hashlib.sha256 = lambda *x, **k: (
    fake if x and isinstance(x[0], bytes) and x[0] == data else sha256(*x, **k)
  )


def _run(line, folder):
  os.chdir(folder)
  sys.path[:0] = '.', str(ROOT)
  shutil.copytree(ROOT / 'experiments', 'experiments')
  named = re.search(r'experiments([./]\w+)*', line)[0].removesuffix('.py')
  if not any(x in line for x in (*READERS, '--repeat')):
    for path in pathlib.Path(named.replace('.', '/')).parent.glob('*.jsonl'):
      path.unlink()
  for pool, name in re.findall(r'--(\w+)=(\S+-trace\.csv)', line):
    _write_trace(pool, name)
  line = line.replace('diloco-jax', 'python -m diloco_jax')
  _, *words = shlex.split(re.sub(r'\S+\*', '', line))
  sys.argv = words[words[0] == '-m' :]
  if words[0] == '-m':
    runpy.run_module(words[1], run_name='__main__', alter_sys=True)
  else:
    sys.path.insert(0, os.path.dirname(words[0]))
    runpy.run_path(os.path.abspath(words[0]), run_name='__main__')


def _stop_at_work():
  for path in WORK:
    owner, name = re.fullmatch(r'(.*)[.:](\w+)', path).groups()
    setattr(
      pkgutil.resolve_name(owner), name, lambda *_, **__: os._exit(STARTED)
    )

  def on_event(event, arguments):
    if event == 'subprocess.Popen' and 'python' in str(arguments[0]):
      os._exit(STARTED)

  sys.addaudithook(on_event)


def main(folder, pattern=''):
  """Prints each command's exit code. Forking saves the time of the imports."""
  _stop_at_work()
  for name in IMPORTED:
    importlib.import_module(name)
  for k, line in enumerate(x for x in commands() if re.search(pattern, x)):
    (own := pathlib.Path(folder, str(k))).mkdir()
    if not (child := os.fork()):
      os.dup2(2, 1)
      signal.alarm(600)  # It would otherwise run the whole study.
      try:
        _run(line, own)
      except SystemExit as error:
        os._exit(error.code if TOO_LARGE in line else bool(error.code))
      except BaseException:
        traceback.print_exc()
        os._exit(1)
      os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), line, flush=True)


def _exit_code(line):
  if TOO_LARGE in line:
    return 2
  return 0 if any(x in line for x in READERS + QUICK) else STARTED


@pytest.mark.slow
@pytest.mark.untimed
def test_each_command_starts(tmp_path):
  words = sys.executable, __file__, tmp_path
  done = subprocess.run(words, capture_output=True, text=True, check=True)
  expected = [f'{_exit_code(line)} {line}' for line in commands()]
  assert len(expected) > 20
  assert done.stdout.splitlines() == expected, done.stderr[-5000:]


if __name__ == '__main__':
  main(*sys.argv[1:])
