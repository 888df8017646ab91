"""The names that `diloco_jax.compat` restores behave as they were released."""

import importlib
import json
import pathlib
import subprocess
import sys
import threading

from absl import flags
import jax
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax.config.builtin import tiny
from diloco_jax.launch import assembly
from diloco_jax.runtime.clock import RealClock
from diloco_jax.transport import grpc
from tests.compatibility import archives
from tests.conformance import programs
from tests.conformance import trial

ROOT = pathlib.Path(__file__).parents[2]
RUN = archives.shared('v0_1_0') / 'run'


def old(path):
  return importlib.import_module(f'diloco_jax.{path}')


def test_old_import_styles_work_and_load_adapters_only_on_demand():
  code = """
import sys
import diloco_jax.main
from diloco_jax.launch import heartbeat
from diloco_jax import run_config
assert diloco_jax.protocol.rounds is diloco_jax.protocol.syncer.rounds
assert diloco_jax.presets is diloco_jax.config.presets
assert 'diloco_jax.compat' not in sys.modules
from diloco_jax.command_line import *
assert TRAIN in NEW_RUN_VERBS and callable(parse)
assert heartbeat.path and 'mesh' in run_config.ISLAND_FIELDS
assert not hasattr(heartbeat, 'FOLDER') and not hasattr(diloco_jax, 'nothing')
assert 'jax' not in sys.modules
"""
  subprocess.run([sys.executable, '-c', code], check=True, cwd=ROOT)


def test_paths():
  expected = {
    'run/island_1.alive': old('launch.heartbeat').path(RUN, 'island', 1),
    'run/island_1.outcome': old('launch.supervision').outcome_path(RUN, 1),
    'metrics/starts/island_1.jsonl': old('launch.islanding').starts_path(
      RUN, 1
    ),
    'metrics/island_1.jsonl': old('telemetry.folder').island_files(RUN)[1],
    'metrics/tensorboard': RUN / old('status.board').TENSORBOARD,
    'shards/2': old('telemetry.shards').folder(RUN, 2),
    'shards/gathered.json': old('telemetry.shards').digest_path(RUN),
    'tape/syncer.jsonl': RUN / old('telemetry.folder').TAPE,
    'tape/chaos.jsonl': RUN / old('launch.injection').TAPE,
  }
  assert {name: RUN / name for name in expected} == expected


def test_payloads_take_the_run_directory(tmp_path):
  payloads = old('storage.payloads')
  payloads.keeper(workdir=tmp_path)('start', [{'w': np.arange(3)}])
  assert (tmp_path / 'tape/payloads/start.npz').exists()
  assert payloads.load(tmp_path, 'start')[0]['w'].tolist() == [0, 1, 2]


def test_forget_removes_one_shard_and_the_gathered_model(tmp_path):
  for name in ('model', 'shards/model_0', 'shards/model_1'):
    (tmp_path / name).mkdir(parents=True)
  (tmp_path / 'shards/gathered.json').touch()
  old('launch.shards').forget(tmp_path / 'shards/model_0')
  assert sorted(x.name for x in tmp_path.rglob('*')) == ['model_1', 'shards']


def test_tables_of_settings():
  check = old('config_check')
  assert check.CHOICES['sync.merge'] == (
    'mean',
    'rda',
    'rda_whole',
    'isotropic',
  )
  assert check.RANGES['data.fold'] == check.Range(0, 4)
  assert check.RANGES['model.depth'] == check.COUNT
  assert old('config_metrics').section()['eval_tokens'] == 65_536
  images = old('config_tasks').SECTIONS['image_classification']
  assert images.model() == {'depth': 18, 'width': 64, 'classes': 10}


def test_page_fragments():
  body, style = old('status.page').BODY, old('telemetry.svg').STYLE
  assert body.split()[0] == '<header><h1' and body.endswith('</section>\n')
  assert style.startswith('svg{') and style.count('{') == 9
  assert old('status.board').REASONS['left']({'reason': 'x'}) == 'left: x'


def test_flags():
  parse_flags = old('plain_verbs').parse_flags
  words = ['--index', '1', '--config.steps=3']
  assert parse_flags(words, ['index'], []) == ({'index': '1'}, [('steps', '3')])
  with pytest.raises(errors.UserError) as caught:
    parse_flags([*words, '--config.stepz=3', '--x'], [], ['workdir'])
  wrong = [problem.where for problem in caught.value.problems]
  assert wrong == ['--index', '--config.stepz', '--x', '--workdir']
  argv = ['program', 'report', f'--workdir={RUN}']
  assert old('command_line').parse(argv, flags.FlagValues()) == argv


def test_goodput():
  accounting, figures = old('telemetry.accounting'), old('status.figures')
  assert accounting.train_s(np.array([1.0, 10.0]), 1.0) == 10
  assert accounting.goodput(15, 2, 10.0, 1.0) == 0.75
  median = figures.Median()
  median.add(1.0, 2)
  median.add(5.0, 3)
  assert median.value == pytest.approx(5, rel=figures.BIN)

  totals, view = figures.Figures(), old('telemetry.view').RunView(RUN)
  view.poll()
  for line in (RUN / 'tape/syncer.jsonl').read_text().splitlines():
    totals.on_tape(json.loads(line))
  for index, path in old('telemetry.folder').island_files(RUN).items():
    for line in path.read_text().splitlines():
      totals.on_row(index, json.loads(line))
  assert 0 < totals.values(2, 1.0)['goodput'] == view.goodput(2, 1.0) < 1


def test_totals_of_a_stored_run():
  folder = archives.shared('f1fb748') / 'run'
  stored = json.loads((folder / 'summary.json').read_text('utf-8'))
  run = old('telemetry.analysis.reader').load(folder)
  steps = old('telemetry.analysis.summary').inner_steps(run)
  assert steps == stored['inner_steps_total']
  means = old('telemetry.analysis.accounting').participation(run.tape)._asdict()
  assert means == pytest.approx({x: stored[f'islands_{x}'] for x in means})


def test_helpers_of_the_token_cache(tmp_path):
  old('data.token_cache.folders').write_atomically(tmp_path / 'a', text='b')
  assert [x.read_text() for x in tmp_path.iterdir()] == ['b']
  paths = ('gs://bucket/a', 'simplecache::s3://bucket/a', 'file:/a', 'a/b')
  is_url = old('data.token_cache.manifest').is_url
  assert [is_url(path=x) for x in paths] == [True, True, False, False]


@pytest.mark.integration
def test_islands_of_run_island_and_make_island_train_together(tmp_path):
  run = config_lib.resolve(tiny.get_config())
  task = assembly.make_task(run)
  planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
  old('launch.results').make_folder(planned.run, tmp_path)
  server, clock = grpc.serve('127.0.0.1:0', 'token'), RealClock()
  syncer = old('launch.syncing').Syncer(
    planned, task, workdir=tmp_path, endpoint=server, clock=clock
  )
  connecting, trainers, outcomes = old('launch.connecting'), [], []

  def endpoint():
    return connecting.open_endpoint(
      server.address, 'token', run.launch.transport
    )

  def built_in_loop():
    outcome = old('launch.islanding').run_island(
      run, task, index=0, workdir=tmp_path, endpoint=endpoint(), clock=clock,
      on_ready=trainers.append,
    )  # fmt: skip
    outcomes.append(outcome.reason)

  threads = [threading.Thread(target=x) for x in (syncer.run, built_in_loop)]
  for thread in threads:
    thread.start()
  try:
    params = jax.device_put(assembly.start_params(task, run.seed))
    extra = {'count': jax.numpy.zeros(())}
    island = connecting.make_island(
      planned, endpoint(), params, put=jax.device_put, index=1, clock=clock,
      samples_per_step=2, extra=extra,
    )  # fmt: skip
    assert island.extra is extra
    connecting.join(island, 120)
    while not island.should_stop:
      island.step(island.params, tokens=32, loss=1.0, extra=extra)
    threads[1].join(120)
  finally:
    syncer.stop('interrupted')
    for thread in threads:
      thread.join(120)
  assert [island.stop_reason, *outcomes] == ['finished', 'finished']
  assert [trainer.batch_rows for trainer in trainers] == [2]
  assert (tmp_path / 'metrics/starts/island_0.jsonl').exists()


def test_main_runs_under_absl_app_with_its_flags(tmp_path):
  code = 'from absl import app; from diloco_jax import main; app.run(main.main)'
  done = subprocess.run(
    [
      sys.executable, '-c', code, 'train', f'--workdir={tmp_path / "run"}',
      '--config=experiments/configs/tiny.py', '--config.steps=-3',
      '--noasync_mode',
    ],
    capture_output=True, text=True, cwd=ROOT, check=False,
  )  # fmt: skip
  # The override is the only problem, so every flag has reached the subcommand.
  assert done.returncode == 2, done.stderr
  (problem,) = done.stderr.splitlines()
  assert 'steps' in problem and '-3' in problem


@pytest.mark.parametrize('flag', ['--topology=v5e:2x2', '--noasync_mode'])
def test_global_flags_are_refused_where_they_have_no_effect(flag, capsys):
  assert old('main').main(['diloco-jax', 'report', '--workdir=x', flag]) == 2
  assert flag.partition('=')[0] in capsys.readouterr().err


def test_a_codec_unpacks_into_its_released_fields():
  _, _, _, quantizes, name = old('algorithm.compress').CODECS['int8']
  assert (quantizes, name) == (True, '')


def test_the_predicates_about_data(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  data_sets = old('launch.corpus.data_sets')
  only_sites = programs.sites(8, 12) | {'data.path': ''}
  run = old('config').resolve(trial.configured(only_sites))
  site = old('config.overrides').of_island(run, 1)
  task = old('launch.assembly').make_task(site)
  data, sources, borrows, is_site = data_sets.of_island(site, task)
  assert (data.rows, sources.weights, borrows, is_site) == (
    12,
    (1,),
    True,
    True,
  )
  assert (
    old('launch.preparation').text_task(task)
    is data_sets.declarer(task)
    is task
  )
  assert old('launch.data_check').is_explicit(site)
  assert old('launch.data_check').names_no_text(run)
  assert old('launch.assembly').has_only_sites(run)
  assert data_sets.has_sites(run) and data_sets.is_site(run)
  assert data_sets.site_key(site, None, 1) == 'island1'
  assert next(data_sets.probe(site, task))['tokens'].shape == (4, 5)
