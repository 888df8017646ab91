"""The study's command, against a mock of the Hub on loopback."""

import hashlib
import http.server
import inspect
import json
import pathlib
import random
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
import types
from unittest import mock
import urllib.parse

import numpy as np
import pyarrow as pa
from pyarrow import parquet
import pytest
import tokenizers

datasets = pytest.importorskip('datasets')

from diloco_jax.errors import UserError  # noqa: E402
from diloco_jax.roles import evaluator  # noqa: E402
from experiments.studies.published import page  # noqa: E402
from experiments.studies.published import rows as rows_lib  # noqa: E402
from experiments.studies.published import run  # noqa: E402
from experiments.studies.published import tokens  # noqa: E402

# CI has `datasets` only for the slow tests.
pytestmark = [pytest.mark.slow, pytest.mark.untimed]
ROOT = pathlib.Path(__file__).parents[2]
FIRST, SECOND = 'a' * 40, 'b' * 40
WANTED = {'train.bin': 100_001, 'val.bin': 15_000}
STEPS, ISLANDS, BATCH, ROW, WIDTH, MLP, VOCAB = 300, 2, 4, 32, 16, 32, 260
PEAK_TFLOPS = 0.001
SMALL = {
  'model.vocab': VOCAB, 'model.width': WIDTH, 'model.depth': 1,
  'model.heads': 2, 'model.mlp_size': MLP, 'data.sequence': ROW,
  'data.batch': BATCH, 'islands': ISLANDS, 'steps': STEPS,
  'inner.total_steps': STEPS, 'inner.warmup_steps': 9, 'inner.bf16': False,
  'sync.period': 10, 'metrics.tensorboard': False,
}  # fmt: skip
FLAGS = [
  *(f'--config.{k}={x}' for k, x in SMALL.items()),
  f'--train_tokens={WANTED["train.bin"]}',
  f'--held_out_tokens={WANTED["val.bin"]}',
]


@pytest.fixture(scope='module')
def files(tmp_path_factory):
  """A corpus with some empty documents, and a tokenizer that adds and cuts."""
  folder, rng = tmp_path_factory.mktemp('hub'), random.Random(0)
  words = [f'w{k}' for k in range(VOCAB - 3)]
  for k in range(45):
    texts = [
      ' '.join(rng.choices(words[:99], k=rng.randrange(14)))
      for _ in range(1500)
    ]
    path = folder / f'shard_{k % 3}' / f'{k}.parquet'
    path.parent.mkdir(exist_ok=True)
    parquet.write_table(pa.table({'text': texts}), path, row_group_size=400)
  vocab = {x: k for k, x in enumerate(['<unk>', '<s>', '</s>', *words])}
  tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocab, '<unk>'))
  tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
  tokenizer.post_processor = tokenizers.processors.TemplateProcessing(
    '<s> $A', special_tokens=[('<s>', 1)]
  )
  tokenizer.enable_truncation(5)
  tokenizer.save(str(folder / 'tokenizer.json'))
  return folder


def described(files):
  """Returns the tokens of the description, without the study's code."""
  paths = sorted(map(str, files.rglob('*.parquet')))
  random.Random(42).shuffle(paths)

  def read(paths):
    return (x for y in paths for x in parquet.read_table(y).to_pylist())

  train = datasets.IterableDataset.from_generator(
    read, gen_kwargs={'paths': paths[:40]}
  )
  options = {'seed': 42, 'buffer_size': 10_000}
  if 'max_buffer_input_shards' in inspect.signature(train.shuffle).parameters:
    options['max_buffer_input_shards'] = 1
  streams = {
    'train.bin': train.shuffle(**options),
    'val.bin': read(paths[40:42]),
  }
  found = {}
  for name, stream in streams.items():
    ids = []
    for document in stream:
      if words := document['text'].split():
        ids += [int(x[1:]) + 3 for x in words] + [2]
      if len(ids) >= WANTED[name]:
        break
    found[name] = np.array(ids[: WANTED[name]], '<u2').tobytes()
  return found


class Handler(http.server.BaseHTTPRequestHandler):
  """Serves files only at the first revision, and can fail or hang at one."""

  def do_GET(self):
    hub, path = self.server, urllib.parse.urlparse(self.path).path
    if f'/tree/{FIRST}' in path:
      names = (str(x.relative_to(hub.files)) for x in hub.files.rglob('*.*'))
      tree = [dict(type='file', path=x, size=1, oid=FIRST) for x in names]
      self.answer(json.dumps(tree).encode())
    elif match := re.search(f'/resolve/{FIRST}/(.*)', path):
      if self.command == 'HEAD' and len(hub.sent) == hub.limit:
        hub.reached.set()
        hub.released.wait()
        self.send_error(403)
        return
      if self.command == 'GET':
        hub.sent.append(match[1])
      self.answer((hub.files / match[1]).read_bytes())
    elif match := re.fullmatch(r'/api/\w+/[^/]+/[^/]+(/revision/(.*))?', path):
      self.answer(json.dumps({'id': 'x', 'sha': match[2] or hub.head}).encode())
    else:
      self.send_error(404)

  do_HEAD = do_GET  # noqa: N815

  def answer(self, body):
    self.send_response(200)
    self.send_header('Content-Length', str(len(body)))
    self.send_header('ETag', hashlib.sha256(body).hexdigest())
    self.send_header('X-Repo-Commit', FIRST)
    self.end_headers()
    if self.command == 'GET':
      self.wfile.write(body)

  def log_message(self, *_):
    pass


@pytest.fixture(autouse=True)
def point_at(monkeypatch, tmp_path):
  """Points this process and its children at a port, at first a closed one."""
  monkeypatch.setenv('HF_HOME', str(tmp_path / 'hf'))
  monkeypatch.setenv('HF_HUB_OFFLINE', '0')
  monkeypatch.setenv('HF_HUB_DISABLE_TELEMETRY', '1')
  monkeypatch.setenv('HF_HUB_DISABLE_IMPLICIT_TOKEN', '1')
  constants = tokens.hub.constants
  for name in 'DISABLE_TELEMETRY', 'DISABLE_IMPLICIT_TOKEN':
    monkeypatch.setattr(constants, f'HF_HUB_{name}', True)
  monkeypatch.setattr(constants, 'HF_HUB_OFFLINE', False)
  monkeypatch.setattr(datasets.config, 'HF_DATASETS_CACHE', tmp_path / 'hf')

  def point(port):
    url = f'http://127.0.0.1:{port or closed.getsockname()[1]}'
    monkeypatch.setenv('HF_ENDPOINT', url)
    monkeypatch.setattr(constants, 'ENDPOINT', url)
    template = url + '/{repo_id}/resolve/{revision}/{filename}'
    monkeypatch.setattr(constants, 'HUGGINGFACE_CO_URL_TEMPLATE', template)

  with socket.socket() as closed:
    closed.bind(('127.0.0.1', 0))
    point(None)
    yield point


@pytest.fixture
def hub(files, point_at):
  with http.server.ThreadingHTTPServer(('127.0.0.1', 0), Handler) as server:
    server.files, server.head, server.sent = files, FIRST, []
    server.limit, server.reached = None, threading.Event()
    server.released = threading.Event()
    threading.Thread(target=server.serve_forever, args=(0.01,)).start()
    point_at(server.server_port)
    yield server
    server.released.set()
    server.shutdown()


def written(folder):
  return {x: (folder / x).read_bytes() for x in WANTED}


def test_tokens_continue_at_their_revision(hub, files, tmp_path, point_at):
  folder = tmp_path / 'tokens'
  hub.limit = 10
  hub.released.set()
  with pytest.raises(UserError, match='the Hub at'):
    tokens.complete(folder, tokens.find(folder, WANTED))
  with (folder / 'train.bin').open('ab') as file:
    file.write(b'odd')  # A kill may come between the tokens and their record.
  hub.limit, hub.head = None, SECOND
  record = tokens.find(folder, WANTED)
  assert 0 < record.tokens['train.bin'] < WANTED['train.bin']
  with pytest.MonkeyPatch.context() as patch:
    patch.setattr(tokens.metadata, 'version', lambda _: '0')
    with pytest.raises(UserError, match='which began it'):
      tokens.find(folder, WANTED)
  tokens.complete(folder, record)
  expected = described(files)
  assert written(folder) == expected
  assert len(set(hub.sent)) == len(hub.sent) <= 20
  point_at(None)
  record = tokens.find(folder, WANTED)
  assert set(record.revisions.values()) == {FIRST}
  assert record.sha256 == {
    k: hashlib.sha256(x).hexdigest() for k, x in expected.items()
  }
  with pytest.raises(UserError, match='a request for'):
    tokens.find(folder, WANTED | {'val.bin': 64})
  (folder / 'val.bin').write_bytes(expected['val.bin'][::-1])
  with pytest.raises(UserError, match='other contents'):
    tokens.complete(folder, record)


def test_the_full_size_has_the_published_tokens(tmp_path):
  rows = rows_lib.make(tmp_path, {}, repeats=False, decoupled=True)
  runs = [x.resolve() for x in rows]
  args, _ = run._parse([f'--workdir={tmp_path}', '--read_once'])
  wanted = run._wanted(args, runs, run.count_parameters(runs[0]))
  assert wanted == {'train.bin': 3_552_440_320, 'val.bin': 104_857_600}
  assert dict(runs[3].method_args) == {
    'lr': 0.00138, 'outer_lr': 0.7, 'outer_momentum': 0.9,
  }  # fmt: skip


@pytest.mark.parametrize(
  ('flags', 'cause'),
  [
    ([], 'only a CPU'),
    (FLAGS, 'the Hub at http://127.0.0.1'),
    ([*FLAGS, '--read_once', '--train_tokens=76799'], 'at least 76800'),
    (['--config.model.widht=8'], 'model.width'),
  ],
)
def test_it_stops_at_once_with_the_cause(tmp_path, capsys, flags, cause):
  assert run.main([f'--workdir={tmp_path}/study', *flags]) == 2
  assert cause in capsys.readouterr().err
  assert not (tmp_path / 'study').exists()


def test_it_stops_without_disk(hub, tmp_path, capsys, monkeypatch):
  usage = types.SimpleNamespace(free=400_000)
  monkeypatch.setattr(shutil, 'disk_usage', lambda _: usage)
  assert run.main([f'--workdir={tmp_path}', *FLAGS]) == 2
  assert 'of free disk' in capsys.readouterr().err
  assert not hub.sent


def test_a_row_accumulates_until_it_fits(tmp_path, monkeypatch):
  def plan(config):
    fits = config.inner.accumulate >= needed
    mesh = {'data': 1, 'fsdp': 1}
    return types.SimpleNamespace(fits=fits, mesh=mesh, advice='')

  monkeypatch.setattr(rows_lib.planning, 'make', plan)
  row = rows_lib.make(tmp_path, {}, repeats=True, decoupled=False)[1]
  needed = 4
  row.fit()
  assert row.resolve().inner.accumulate == 4
  needed = 64
  with pytest.raises(UserError, match='does not fit'):
    row.fit()


def test_only_the_published_experiment_has_differences(tmp_path, monkeypatch):
  def changes(*flags):
    return run._changes(*run._parse([f'--workdir={tmp_path}', *flags]), 1)

  assert not changes('--config.seed=1', '--config.inner.accumulate=2')
  for flag in '--read_once', '--train_tokens=9', '--config.steps=9':
    assert changes(flag) == [flag]
  summary = {'tokens_trained': 7}
  monkeypatch.setattr(page, 'speed', lambda _: (None, None))
  row = types.SimpleNamespace(name='diloco', is_finished=True, folder=None)
  row.summary, row.held_out_loss = lambda: summary, lambda: 2.9
  cells = page._result(row, is_comparable=True)
  assert cells[1:4] == ['2.900', '2.950', '-0.050']
  assert page._result(row, is_comparable=False)[3] == '-'


def test_a_cpu_can_prepare_the_tokens(hub, files, tmp_path, monkeypatch):
  monkeypatch.setattr(run, '_CPU_FLOPS_MAX', 0)
  assert run.main([f'--workdir={tmp_path}', *FLAGS]) == 2
  assert run.main([f'--workdir={tmp_path}', '--only_tokens', *FLAGS]) == 0
  assert written(tmp_path / 'tokens') == described(files)


def test_a_failed_evaluation_is_repeated(hub, tmp_path, monkeypatch):
  given = {k: str(x) for k, x in (SMALL | {'steps': 10}).items()}
  record = tokens.find(tmp_path / 'tokens', WANTED)
  tokens.complete(tmp_path / 'tokens', record)
  losses = []
  for name in 'healthy', 'failing':
    (tmp_path / name).mkdir()
    row = rows_lib.make(tmp_path / name, given, repeats=True, decoupled=False)[
      0
    ]
    with monkeypatch.context() as patch:
      if name == 'failing':
        patch.setattr(evaluator, 'measure', mock.Mock(side_effect=OSError))
      row.train(tmp_path / 'tokens', record.sha256)
    assert (row.summary()['eval_loss'] is None) == (name == 'failing')
    losses.append(row.held_out_loss())
  assert losses[0] == pytest.approx(losses[1], abs=1e-5)


def kill_when(command, is_due):
  with subprocess.Popen(command, cwd=ROOT) as process:
    try:
      while not is_due():
        assert process.poll() is None
        time.sleep(0.005)
    finally:
      process.kill()


@pytest.mark.extended
def test_the_command_survives_two_kills(hub, files, tmp_path, point_at, capsys):
  workdir = tmp_path / 'study'
  flags = [f'--workdir={workdir}', *FLAGS]
  command = [
    sys.executable, '-m', run.__name__, *flags,
    '--config.checkpoint.every_s=0.05',
    f'--config.mesh.peak_tflops={PEAK_TFLOPS}',
  ]  # fmt: skip
  hub.limit = 10
  kill_when(command, hub.reached.is_set)
  assert 0 < len((workdir / 'tokens/train.bin').read_bytes()) < 200_000
  hub.limit, hub.head = None, SECOND
  saved = workdir / 'diloco/checkpoints'
  kill_when(command, lambda: any(x.name.isdecimal() for x in saved.glob('*/*')))
  expected = described(files)
  assert written(workdir / 'tokens') == expected
  point_at(None)
  output = subprocess.check_output(
    [*command, '--decoupled'],
    cwd=ROOT,
    stderr=subprocess.STDOUT,
    text=True,
  )
  print(output)
  assert 'Training data_parallel' not in output
  assert 'resuming from the checkpoint of step' in output
  html = (workdir / 'results.html').read_text()
  for text in FIRST, 'not a reproduction', 'model.width=16', 'jaxlib':
    assert text in html
  assert all(hashlib.sha256(x).hexdigest() in html for x in expected.values())
  # This is PaLM's formula, for the padded row.
  weights = 4 * WIDTH**2 + 3 * WIDTH * MLP + WIDTH * VOCAB
  flops_per_target = (6 * weights + 12 * WIDTH * ROW) * ROW / (ROW - 1)
  for name in *rows_lib.TARGETS, *rows_lib.DECOUPLED:
    cells = re.search(rf'(?m)^{name} +\d.*', output)[0].split()
    assert ''.join(f'<td>{x}</td>' for x in cells) in html
    _, loss, _, difference, trained, rate, mfu = cells
    summary = json.loads((workdir / name / 'summary.json').read_text())
    assert (loss, difference) == (f'{summary["eval_loss"]:.3f}', '-')
    steps = int(trained.replace(',', '')) / (BATCH * (ROW - 1))
    if name == 'diloco':  # It repeats the steps since its checkpoint.
      assert steps >= STEPS * ISLANDS
    else:
      assert 0 <= steps - STEPS * ISLANDS <= ISLANDS * ('decoupled' in name)
    if name in rows_lib.TARGETS:
      used = float(rate.replace(',', '')) * flops_per_target
      peak = PEAK_TFLOPS * 1e12 * rows_lib.jax.device_count()
      assert float(mfu[:-1]) == pytest.approx(100 * used / peak, rel=0.02)
  for flag in '--read_once', '--config.seed=1', '--config.outer.lr=1':
    assert run.main([*flags, flag]) == 2
    assert 'a run with another' in capsys.readouterr().err
  assert run.main([*flags, '--config.inner.accumulate=2']) == 0
  assert 'Training' not in capsys.readouterr().out
