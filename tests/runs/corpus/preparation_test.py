"""A run prepares its data, records it and evaluates each source."""

import argparse
import dataclasses
import io
import json
import pathlib
import shlex
import shutil
import threading
from unittest import mock

import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.cli.subcommands import evaluate
from diloco_jax.config import files
from diloco_jax.config import overrides
from diloco_jax.config import serialization
from diloco_jax.config import unused
from diloco_jax.data import options
from diloco_jax.data import provenance
from diloco_jax.data.provenance import Fingerprint
from diloco_jax.data.text import token_cache
from diloco_jax.errors import UserError
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.directory import listening
from diloco_jax.runs.directory import prepare
from diloco_jax.runtimes.processes import child as role
from diloco_jax.runtimes.processes import join
from diloco_jax.telemetry.display.preparation import Bar
from tests.compatibility import archives
from tests.migrations import earlier

RELEASED = archives.shared('v0_1_0')


def write(name, word, field='text'):
  rows = (json.dumps({field: f'{word} {k} ' * 20}) for k in range(100))
  pathlib.Path(name).write_text('\n'.join(rows), 'utf-8')


@pytest.fixture(autouse=True)
def corpora(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path / 'cache'))
  write('web.jsonl', 'page')
  write('code.jsonl', 'def', 'content')


def tiny(**data):
  config, _ = files.load('tiny')
  config.metrics.status_port = -1
  config.metrics.final_eval_tokens = 0
  config.data.update(data)
  return config


def resolved(**data):
  return config_lib.resolve(tiny(**data))


def open_run(run, **kwargs):
  prepared = prepare.prepare(run, pathlib.Path('run').absolute(), **kwargs)
  prepared.lock.release()
  return prepared


def test_a_mixture_is_parsed_and_written_back():
  text = "3 web/*.gz,\n1 'a, b.csv' field=body name=b, 4 'x/1,2'"
  data = options.DataOptions(mixture=text)
  mixed = options.sources(data)
  assert [(x.name, x.weight, x.options.path) for x in mixed] == [
    ('web', 0.375, 'web/*.gz'), ('b', 0.125, 'a, b.csv'), ('1_2', 0.5, 'x/1,2'),
  ]  # fmt: skip
  assert [x.options.field for x in mixed] == ['', 'body', '']
  again = dataclasses.replace(data, mixture=options.to_mixture(mixed, data))
  assert options.sources(again) == mixed


@pytest.mark.parametrize(
  ('data', 'message'),
  [
    ({'mixture': 'a 1'}, 'not a weight and a path'),
    ({'mixture': '0 a'}, 'not a positive number'),
    ({'mixture': 'nan a'}, 'not a positive number'),
    ({'mixture': '1 a 2 b'}, 'sets none of'),
    ({'mixture': '1 a/x, 1 b/x'}, 'two sources named x'),
    ({'mixture': "1 'a"}, 'No closing quotation'),
    ({'mixture': '1 a', 'path': 'b'}, 'one of the two'),
  ],
)
def test_inconsistent_settings_are_refused(data, message):
  with pytest.raises(UserError, match=message):
    resolved(**data)


def test_settings_without_effect_are_reported():
  assert unused.warnings(resolved(path='hf:a', limit=3, field='b')) == []
  # Both also select from files; see `inputs.find`.
  assert unused.warnings(resolved(path='a', limit=3, split='test')) == []
  (line,) = unused.warnings(resolved(limit=3))
  assert line.startswith('data.limit has no effect')
  (line,) = unused.warnings(resolved(eval_path='a'))
  assert line.startswith('data.eval_path has no effect')


def test_the_source_of_an_island_replaces_a_mixture():
  own = overrides.with_own_fields(resolved(mixture='1 a'), [('data.path', 'b')])
  assert (own.data.path, own.data.mixture) == ('b', '')


def test_a_resume_reports_changed_data_but_not_moved_data(capsys):
  open_run(resolved(path='web.jsonl'))
  assert capsys.readouterr().err.count('data: ') == 1
  write('moved.jsonl', 'page', 'body')
  open_run(resolved(path='moved.jsonl', field='body'))
  assert 'has changed' not in capsys.readouterr().err
  write('web.jsonl', 'another page')
  open_run(resolved(path='web.jsonl'))
  assert 'the data has changed' in capsys.readouterr().err


def test_a_released_run_keeps_its_reader_in_a_task_object():
  shutil.copytree(RELEASED, '.', dirs_exist_ok=True)
  config, _ = files.load('config.py')
  task = assembly.make_task(config_lib.resolve(config))
  assert task.data.reader == 5
  older, _ = user_objects.resolve(task, config, {}, pathlib.Path('run'))
  assert (older.data.reader, task.data.reader) == (1, 5)
  assert diloco_jax.load('run').task.data.reader == 1
  config.checkpoint.keep_unverified = True
  assert open_run(config_lib.resolve(config)).task.data.reader == 1
  assert serialization.load(pathlib.Path('run')).data.reader == 1


def test_a_task_object_keeps_the_third_reader():
  task = assembly.make_task(resolved())
  stored = earlier.loaded(resolved(), 8, {'data.reader': 3})
  assert user_objects.with_reader_of(stored, task).data.reader == 3


def test_plan_and_syncer_read_no_data():
  flags = ['--config=tiny', '--config.data.path=missing']
  assert main.main(['', 'plan', *flags]) == 0
  open_run(resolved(path='missing'), has_islands=False)


@pytest.mark.integration
def test_a_tokenized_mixture_trains_without_its_text(capsys, monkeypatch):
  mixture = '3 web.jsonl, 1 code.jsonl field=content'
  expected = assembly.make_task(resolved(mixture=mixture)).fingerprint()
  words = ['--config=tiny', f'--config.data.mixture={mixture}', '--out=tokens']
  assert main.main(['', 'tokenize', *words]) == 0
  (flag,) = shlex.split(capsys.readouterr().out.removeprefix('train with'))
  pathlib.Path('web.jsonl').unlink()
  pathlib.Path('code.jsonl').unlink()
  config = tiny(
    mixture=flag.partition('=')[2].replace(f'{pathlib.Path.cwd()}/', '')
  )
  diloco_jax.run(
    assembly.make_task(config_lib.resolve(config)), config, workdir='run'
  )

  run_dir = RunDir(pathlib.Path('run').absolute())
  assert provenance.fingerprint(run_dir.provenance).digest == expected
  summary = json.loads(run_dir.summary.read_text('utf-8'))
  web, code = summary['eval_loss/web'], summary['eval_loss/code']
  assert web != code
  assert summary['eval_loss'] == pytest.approx(0.75 * web + 0.25 * code)
  assert 'Held-out loss by source' in run_dir.report.read_text('utf-8')

  monkeypatch.chdir('cache')  # The relative paths were recorded.
  assert evaluate.evaluate(run_dir.root)['loss/code'] == pytest.approx(code)
  alone = evaluate.evaluate(run_dir.root, data='../tokens/web')
  assert alone['loss'] == pytest.approx(web)


def test_islands_compare_their_data_through_a_syncer(capsys):
  prepared = open_run(resolved(), has_islands=False)
  run, workdir = prepared.run, pathlib.Path('run').absolute()
  endpoint = listening.listen(run, workdir)
  me = join._Participant(endpoint.address, RunDir(workdir).token, '', ())
  syncers = []
  thread = threading.Thread(
    target=role.run_syncer,
    args=(run, prepared.task, workdir, endpoint, syncers.append),
  )
  explicit = overrides.with_own_fields(run, [('data.path', 'own')])

  def told(own, digest):
    capsys.readouterr()
    mine = Fingerprint(digest, 'text')
    with mock.patch.object(preparation, 'prepare', return_value=mine):
      join._prepare_data(own, None, me)
    lines = capsys.readouterr().err.splitlines()
    return [x for x in lines if 'this island reads' in x]

  with mock.patch.object(process, 'on_signals'):
    thread.start()
    try:
      assert told(run, 'aaa') == []
      assert told(run, 'aaa') == []
      (warning,) = told(run, 'bbb')
      (note,) = told(explicit, 'bbb')
    finally:
      syncers[0].stop('interrupted')
      thread.join()
  assert "instead of the run's, text (fingerprint aaa)" in note
  assert not note.startswith(role.logs.PREFIX)
  assert warning.startswith(role.logs.PREFIX)
  assert "differs from the run's data, text (fingerprint aaa)" in warning


def test_an_island_shows_a_heartbeat_while_it_tokenizes():
  pathlib.Path('run').mkdir()
  args = argparse.Namespace(workdir=pathlib.Path('run'), index=0)
  alive = mock.Mock()
  role._prepared_task(resolved(path='web.jsonl'), args, alive, [])
  alive.show.assert_called()
  run = resolved(path='code.jsonl', field='content')
  with pytest.raises(SystemExit):
    role._prepared_task(run, args, alive, ['terminated'])
  assert token_cache.prepare(run.data).documents == 100


@pytest.mark.parametrize('is_terminal', [False, True])
def test_progress_is_shown(is_terminal, monkeypatch):
  monkeypatch.setenv('TERM', 'xterm')
  stream, now = io.StringIO(), [0.0]
  stream.isatty = lambda: is_terminal
  bar = Bar(stream, lambda: now[0])
  for now[0], done in ((0, 1), (1, 2), (11, 3)):
    bar.update('tokenizing [a]', done * 10**6, 4 * 10**6, done * 1000)
  bar.close()
  if is_terminal:
    assert 'tokenizing [a]' in stream.getvalue()
    assert '3,000 tokens' in stream.getvalue()
  else:
    assert stream.getvalue().splitlines() == [
      'tokenizing [a]: 25% of 4.0 MB, 1,000 tokens',
      'tokenizing [a]: 75% of 4.0 MB, 3,000 tokens',
    ]
