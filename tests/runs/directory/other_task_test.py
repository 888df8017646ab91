"""A run directory refuses every other task, and stays as it was."""

import pytest

from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import prepare
from tests.runtimes.threads_test import LineTask


def contents(folder):
  files = (x for x in folder.rglob('*') if x.is_file() and x.name != 'lock')
  return {x: x.read_bytes() for x in files}


def tiny():
  config = config_lib.default_config()
  config.model.width, config.model.depth, config.model.heads = 16, 1, 2
  return config


def begun(folder, task=None):
  run = config_lib.resolve(tiny())
  task = task or assembly.make_task(run)
  prepare.prepare(run, folder, task, has_islands=False).lock.release()
  return contents(folder)


@pytest.mark.parametrize('config', ['resnet18_digits', 'bert_tiny'])
def test_train_exits_with_one_clear_error(config, tmp_path, capsys):
  before = begun(tmp_path)
  capsys.readouterr()
  words = ['', 'train', f'--config={config}', f'--workdir={tmp_path}']
  assert main.main(words) == 2
  (line,) = capsys.readouterr().err.splitlines()
  assert 'a run of the task' in line
  assert contents(tmp_path) == before


def test_a_built_in_task_does_not_resume_a_task_object(tmp_path):
  before = begun(tmp_path, LineTask())
  with pytest.raises(UserError, match='a run of the task LineTask') as raised:
    begun(tmp_path)
  assert len(raised.value.problems) == 1
  assert contents(tmp_path) == before
