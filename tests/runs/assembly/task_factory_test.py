"""Tasks that a config names as `module:factory`."""

import contextlib
import io
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax import launch
from diloco_jax import main
from diloco_jax.config import overrides
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import prepare
from tests import projects

CONFIG = """
from diloco_jax import config as config_lib

def get_config():
  config = config_lib.default_config()
  config.task = 'line:make'
  config.task_args = {
    'width': 2, 'noise': {'scale': 0.5, 'on': True}, 'sizes': [1], 'name': None
  }
  config.islands, config.steps, config.data.batch = 2, 8, 4
  config.sync.fragments = 1
  config.launch.runtime = 'threads'
  config.metrics.tensorboard = False
  config.metrics.status_port = -1
  return config
"""
LINE = """
import itertools
import numpy as np

class Line:
  def __init__(self, config, rows):
    self.config, self.rows = config, rows

  def init(self, key):
    return {'w': np.zeros(self.config.task_args.width, np.float32)}, {}

  def loss(self, params, state, batch, key, train):
    return ((batch @ params['w'] - 1) ** 2).mean(), (state, {})

  def batches(self, split, lease):
    batch = np.ones((self.rows, self.config.task_args.width), np.float32)
    return itertools.repeat(batch) if split == 'train' else iter([batch])

def make(config):
  return Line(config, config.data.batch)

def four_rows(config):
  return Line(config, 4)

def no_argument():
  pass

def no_result(config):
  pass

def a_class(config):
  return Line

def mistyped(config):
  return config.task_args.widht
"""


class FactoryTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.project = projects.make(
      self, line=LINE, settings=CONFIG, broken='\n\n1 / 0\n',
      needs_more='import not_installed\n', importer='\nimport broken\n',
    )  # fmt: skip
    self.workdir = self.project / 'run'

  def train(self, *flags, config='settings.py'):
    """Runs `train` up to its first process; returns the run, or the error."""
    prepared = []

    def train(run, workdir):
      prepared.append(prepare.prepare(run, workdir))
      prepared[0].lock.release()

    words = [f'--config={self.project / config}', f'--workdir={self.workdir}']
    words += [f'--config.{x}' for x in flags]
    with (
      mock.patch.object(launch, 'train', train),
      contextlib.redirect_stderr(io.StringIO()) as errors,
    ):
      code = main.main(['', 'train', *words])
    if prepared:
      return prepared[0]
    self.assertEqual(code, UserError.EXIT_CODE)
    return errors.getvalue()

  def test_data_parallel_takes_the_batches_of_all_islands(self):
    task = self.train('preset=data_parallel').task
    self.assertLen(assembly.first_batch(task), 8)
    self.assertEqual(task.config.islands, 1)

  def test_unequal_islands_get_their_own_batch(self):
    prepared = self.train('launch.unequal=1.data.batch=6')
    runs = [overrides.of_island(prepared.run, k) for k in range(2)]
    for make in (
      assembly.make_task,
      lambda run: assembly.own_task(run, prepared.task),
    ):
      sizes = [len(assembly.first_batch(make(run))) for run in runs]
      self.assertEqual(sizes, [4, 6])

  def test_flags_override_task_args_and_the_run_records_them(self):
    prepared = self.train(
      'task_args.width=3', 'task_args.noise.scale=2', 'task_args.noise.on=false',
      'task_args.sizes=[4,5]', 'task_args.name=small',
    )  # fmt: skip
    args = prepared.task.config.task_args
    noise = {'scale': 2.0, 'on': False}
    self.assertEqual(
      args.to_dict(),
      {'width': 3, 'noise': noise, 'sizes': [4, 5], 'name': 'small'},
    )
    self.assertEqual(args.noise.scale, 2.0)
    self.assertEqual(serialization.load(self.workdir).task_args, args)

  def test_a_resume_needs_the_same_task_args(self):
    self.assertFalse(self.train().again)
    self.assertTrue(self.train().again)
    self.assertIn(
      'task_args.noise.scale (0.5 there, 0.25 here)',
      self.train('task_args.noise.scale=0.25'),
    )

  @parameterized.parameters(
    ('task_args.widht=3', r'widht.*task_args\.width'),
    ('task_args.width=wide', r'task_args\.width.*wide'),
    ('task_args.sizes=3', r'task_args\.sizes.*a list'),
    ('task=line:mistyped', r"line \d+ of .*line\.py.*no key 'widht'"),
    ('task=line.make', 'module:function'),
    ('task=lines:make', 'no module named lines'),
    ('task=line.py:make', r'leave out \.py'),
    ('task=line:mak', 'did you mean make'),
    ('task=line:np', 'type module'),
    ('task=line:no_argument', r'expected a function of \(config\)'),
    ('task=line:no_result', 'NoneType.*lacks init, loss, batches'),
    ('task=line:a_class', 'return an instance'),
    ('task=line:four_rows data.batch=2', '4 examples; expected 2'),
    ('task=line:four_rows preset=data_parallel', '4 examples; expected 8'),
    ('task=line:four_rows launch.unequal=1.data.batch=6', 'expected 6'),
    ('task=broken:make', r'ZeroDivisionError at line 3 of .*broken\.py'),
    ('task=needs_more:make', r'line 1 of .*needs_more\.py.*not_installed'),
  )
  def test_a_mistake_is_one_error_before_the_run(self, flags, pattern):
    (line,) = self.train(*flags.split()).splitlines()
    self.assertRegex(line, pattern)
    self.assertFalse(self.workdir.exists())

  def test_an_error_in_a_module_that_the_config_imports_names_it(self):
    self.assertRegex(
      self.train(config='importer.py'),
      r'ZeroDivisionError at line 3 of .*broken\.py',
    )


if __name__ == '__main__':
  absltest.main()
