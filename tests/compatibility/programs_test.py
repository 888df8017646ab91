"""The documented programs and command lines of every release run unchanged."""

import contextlib
import dataclasses
import functools
import importlib
import io
import itertools
import math
import os
import pathlib
import queue
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import types
from unittest import mock

from absl import flags
from absl.testing import absltest
from absl.testing import parameterized
from flax import linen
from flax import nnx
import huggingface_hub
import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import portpicker
import pyarrow.parquet
import pytest

import diloco_jax
from diloco_jax import command_line
from diloco_jax import config as config_lib
from diloco_jax import config_fleet
from diloco_jax import errors
from diloco_jax import launch
from diloco_jax import main
from diloco_jax.bucket import reading
from diloco_jax.bucket import writing
from diloco_jax.chaos import real
from diloco_jax.config import serialization
from diloco_jax.data import sources
from diloco_jax.fs import locations
from diloco_jax.launch import assembly
from diloco_jax.launch.commands import compare
from diloco_jax.tasks import NnxTask
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.transport import grpc
from tests import projects
from tests.compatibility import archives
from tests.compatibility.c79ef4d import write_runs
from tests.compatibility.d643459 import write_runs as fourth_release
from tests.data import object_store
from tests.pretrained import tiny_models
from tests.projects import in_background

pytestmark = pytest.mark.integration

HERE = pathlib.Path(__file__).parent
RELEASES = ('v0_1_0', 'f1fb748', 'c79ef4d', 'd643459', '6b95758', '25ae3249', 'fb0ec495', 'bf78f2da', '3482ee0d', '4fe3ef9f')  # fmt: skip
NOTEBOOKS = ('bring_your_own_model', 'decoupled_diloco_explained', 'quickstart')
GALLERY = (
  'muloco', 'isoloco', 'sparseloco', 'demo', 'eager', 'elastic', 'des_loc',
  'scaffold', 'qsr', 'splus',
)  # fmt: skip
TIMEOUT_S = 300
# What a reader types for the placeholders whose form is checked.
PLACEHOLDERS = {
  'TEXT': 'README.py', 'FILE': 'experiments/configs/tiny.py', 'K': '0', 'N': '2',
  'PROJECT': 'project', 'ZONE': 'us-west4-a', 'CONFIG': 'quickstart',
}  # fmt: skip
STAGES = ('runs/main', 'runs/healed', 'runs/cooldown')
SMALL_MODEL = {'model.width': 16, 'model.heads': 2}
SHORT_RUN = {
  'islands': 2, 'steps': 8, 'data.batch': 8, 'inner.warmup_steps': 1,
  'sync.fragments': 1, 'sync.period': 4, 'metrics.tensorboard': False,
}  # fmt: skip
TEXT = {'data.path': str(HERE / 'v0_1_0' / 'corpus.txt'), 'data.sequence': 16}


def stored(page):
  """Returns the file of a page such as 'f1fb748/docs/api'."""
  release, _, name = page.partition('/')
  return HERE / release / 'programs' / f'{name}.py'


def blocks(page):
  """Returns the code blocks of a page or notebook by their numbers."""
  parts = re.split(r'(?m)^# %% (\d+)\n', stored(page).read_text('utf-8'))
  return dict(zip(map(int, parts[1::2]), parts[2::2], strict=True))


def execute(page, *numbers, **names):
  """Runs blocks, by default all, among `names`, and returns their globals."""
  code = blocks(page)
  names.setdefault('__name__', '__main__')
  for number in numbers or code:
    exec(compile(code[number], f'{page}, block {number}', 'exec'), names)
  return names


def execute_script(path):
  names = {'__name__': '__main__'}
  exec(compile(pathlib.Path(path).read_text('utf-8'), path, 'exec'), names)
  return names


def short_config(**settings):
  config = config_lib.default_config()
  config.update_from_flattened_dict(SHORT_RUN | settings)
  return config


def line_task():
  return execute('v0_1_0/docs/tasks', 1)['Line']()


class ProgramCase(parameterized.TestCase):
  """Gives programs the context that their pages leave to the reader."""

  def setUp(self):
    super().setUp()
    self.folder = projects.make(self)
    self.enter_context(contextlib.chdir(self.folder))
    self.enter_context(mock.patch.dict(os.environ))
    self.output = self.enter_context(contextlib.redirect_stdout(io.StringIO()))

  def patch(self, owner, name, *new, **options):
    return self.enter_context(mock.patch.object(owner, name, *new, **options))

  def check_out(self, release):
    """Copies the release's files, of which it shares some with earlier ones."""
    for name in RELEASES[: RELEASES.index(release) + 1]:
      shutil.copytree(HERE / name / 'programs', '.', dirs_exist_ok=True)

  def copy_examples(self):
    """Puts the examples where they can be imported until the test ends."""
    examples = 'programs/experiments/bring_your_own/*.py'
    for path in (x for name in RELEASES for x in (HERE / name).glob(examples)):
      shutil.copy(path, self.folder)
      sys.modules.pop(path.stem, None)  # Other tests import the current one.
    sys.path.insert(0, str(self.folder))

  def import_gallery(self):
    """Makes `experiments` the stored package until the test ends."""

    def forget():
      names = [x for x in sys.modules if x.partition('.')[0] == 'experiments']
      return {x: sys.modules.pop(x) for x in names}

    self.addCleanup(sys.modules.update, forget())
    self.addCleanup(forget)
    package = sys.modules['experiments'] = types.ModuleType('experiments')
    package.__path__ = [str(HERE / 'bf78f2da/programs/experiments')]
    return importlib.import_module('experiments.methods.__main__')

  def set_defaults(self, settings):
    """Changes the settings that a program does not make itself."""
    default_config = config_lib.default_config

    def changed():
      config = default_config()
      config.update_from_flattened_dict(settings)
      return config

    def for_programs_only(*args):
      is_program = sys._getframe(1).f_globals['__name__'] == '__main__'
      return changed() if is_program else default_config(*args)

    self.patch(config_lib, 'default_config', for_programs_only)

  def redirect(self, owner, name, placeholder, value):
    """Makes a function take `value` where it is given `placeholder`."""
    function = getattr(owner, name)

    def redirected(*args, **kwargs):
      args = [value if type(x) is str and x == placeholder else x for x in args]
      return function(*args, **kwargs)

    self.patch(owner, name, redirected)

  def serve_in_background(self):
    """Makes `launch.serve` return at once, with its syncer at HOST:8476.

    It listens on loopback, whatever address the program asks for.
    """
    serve, listen, addresses = launch.serve, grpc.serve, queue.SimpleQueue()

    def listen_and_announce(*args):
      endpoint = listen(*args)
      addresses.put(endpoint.address)
      return endpoint

    def start(run, workdir, *args, **kwargs):
      local = dataclasses.replace(run.launch, address='127.0.0.1', port=0)
      run = dataclasses.replace(run, launch=local)
      call = functools.partial(serve, run, workdir, *args, **kwargs)
      self.syncer = in_background(call)
      self.syncer.add_done_callback(lambda _: addresses.put(''))
      self.address = addresses.get(timeout=TIMEOUT_S)
      self.assertNotEmpty(self.address or self.syncer.result())
      workdir = pathlib.Path(workdir)
      self.token = (workdir / 'token').read_text('utf-8').strip()
      shutil.copy(workdir / 'token', 'token')
      self.redirect(launch, 'join', 'HOST:8476', self.address)
      self.redirect(diloco_jax, 'connect', 'HOST:8476', self.address)

    self.patch(grpc, 'serve', listen_and_announce)
    self.patch(launch, 'serve', start)
    self.patch(signal, 'signal')  # Only the main thread can install handlers.

  def mock_the_hub(self):
    """Makes every repository of the Hugging Face Hub hold one tiny model."""
    model = self.folder / ('a1' * 20)
    tiny_models.write(model, max_position_embeddings=8192)
    self.patch(huggingface_hub, 'try_to_load_from_cache')
    self.patch(huggingface_hub, 'snapshot_download', return_value=str(model))

  def command(self, *words):
    self.assertEqual(main.main(['', *words]), 0, self.output.getvalue())

  def assert_trained(self, result):
    self.assertEqual(result.summary['status'], 'ok')
    self.assertGreater(result.summary['merges'], 0)
    self.assertTrue(math.isfinite(result.summary['eval_loss']))


class CommandLinesTest(ProgramCase):
  @parameterized.parameters(*RELEASES)
  def test_they_parse(self, release):
    self.check_out(release)
    self.patch(compare, 'compare')
    shutil.copy(stored('6b95758/docs/two_sites'), '.')
    pathlib.Path('my_code.py').write_text(
      blocks('3482ee0d/docs/asynchronous')[1].partition('\nmake(')[0]
    )
    sys.path.insert(0, str(self.folder))
    pathlib.Path('trace.csv').write_text('minutes,count\n0,13\n')
    lines = pathlib.Path('commands.txt').read_text('utf-8').splitlines()
    self.assertNotEmpty(lines)
    for line in lines:
      with self.subTest(line):
        self.parse(line)

  def parse(self, line):
    line = re.sub(
      r'(?<==)[A-Z]+\b', lambda x: PLACEHOLDERS.get(x[0], x[0]), line
    )
    line = line.replace('$DATA', '--config.data.path=tokens')
    program, *words = shlex.split(line.removeprefix('python -m '))
    if program == 'experiments.methods':
      options = self.import_gallery()._parser().parse_args(words)
      self.assertEqual(options.method, words[0])
    elif '.' in program:
      if program.endswith('ray_manifest'):  # Otherwise it plans the run.
        words += ['--head_memory=8Gi', '--worker_memory=8Gi']
      options = importlib.import_module(program).parse(words)
      self.assertEmpty(options.settings)
    elif words[0] == 'compare':  # Only the subcommand takes its runs apart.
      self.command(*words)
      self.assertEqual(compare.compare.call_args.args[0], words[1:])
    elif '--help' in words:
      with self.assertRaisesRegex(SystemExit, '^0$'):
        command_line.parse([program, *words], flags.FlagValues())
    else:
      values = flags.FlagValues()
      parsed = command_line.parse([program, *words], values)
      self.assertEqual(parsed[1], words[0])
      if words[0] == 'train':  # A later line may continue this run.
        self.store_config(values)

  def store_config(self, values):
    if values.workdir in STAGES:
      folder = pathlib.Path(values.workdir)
      folder.mkdir(parents=True, exist_ok=True)
      run = config_lib.resolve(values.config)
      (folder / 'config.json').write_text(serialization.to_json(run))


class ConfigFilesTest(ProgramCase):
  # Versions 0.7.0 and 0.8.0 have the config files of version 0.6.0.
  @parameterized.parameters(*RELEASES[:7], *RELEASES[9:])
  def test_they_resolve(self, release):
    self.check_out(release)
    self.mock_the_hub()
    paths = sorted(pathlib.Path('experiments/configs').glob('*.py'))
    self.assertNotEmpty(paths)
    for path in paths:
      with self.subTest(path.name):
        config, problems = command_line.load(str(path))
        self.assertEmpty(problems)
        self.assertEqual(config_lib.resolve(config).islands, config.islands)
    config, problems = command_line.load('experiments/fleet/config.py')
    self.assertEmpty(problems)
    self.assertIsNotNone(config_fleet.resolve(config))

  def test_the_arms_of_the_headline_resolve(self):
    self.check_out('d643459')
    arms = execute_script('experiments/headline/arms.py')['get_arms']()
    self.assertLen(arms, 5)
    for name, settings in arms.items():
      with self.subTest(name):
        config, problems = command_line.load('experiments/headline/config.py')
        self.assertEmpty(problems)
        config.update_from_flattened_dict(settings)
        self.assertEqual(config_lib.resolve(config).preset, config.preset)

  def test_the_config_of_the_two_sites_resolves(self):
    config, problems = command_line.load(str(stored('6b95758/docs/two_sites')))
    self.assertEmpty(problems)
    self.assertTrue(config_lib.resolve(config).counts_epochs)

  def test_the_fault_plans_load(self):
    plan = real.load(str(stored('v0_1_0/docs/chaos')), 3, 0)
    self.assertEqual([x.at for x in plan.faults], [30, 60, 90])
    storm = real.load(str(stored('v0_1_0/experiments/chaos/storm')), 6, 0)
    self.assertNotEmpty(storm.faults)


@pytest.mark.slow
@pytest.mark.untimed
class UntimedProgramsTest(ProgramCase):
  def test_reading_a_model(self):
    config = short_config(**SMALL_MODEL, **TEXT, **{'model.depth': 1})
    task = assembly.make_task(config_lib.resolve(config))
    result = diloco_jax.run(task, config, 'virtual', workdir='runs/quickstart')
    loaded = execute('v0_1_0/README', 1)['params']
    jax.tree.map(np.testing.assert_array_equal, loaded, result.params)
    self.assertGreater(len(self.output.getvalue()), 100)
    shutil.copytree('runs/quickstart', 'runs/first')
    execute('6b95758/docs/first_steps')
    self.assertIn(' parameters\n', self.output.getvalue())

    self.redirect(
      ocp.StandardCheckpointer,
      'restore',
      '/absolute/path/to/run/model',
      self.folder / 'runs/quickstart/model',
    )
    restored = execute('f1fb748/docs/checkpoints')['params']
    jax.tree.map(np.testing.assert_array_equal, restored, result.params)

    batch = execute('f1fb748/docs/troubleshooting', task=task)['batch']
    self.assertEqual({len(x) for x in jax.tree.leaves(batch)}, {8})

  def test_the_transformation(self):
    for release in '6b95758', '4fe3ef9f':
      names = execute(f'{release}/docs/transformation')
      names['train'](names['tx'], names['masks'])
    self.assertEqual(
      self.output.getvalue(), 'held-out MSE: 3.84 1.29 0.44 0.14\n' * 2
    )

    names = execute(
      '6b95758/README', 1, params={k: np.ones((2, 3), np.float32) for k in 'ab'},
      batches=[np.ones(2, np.float32)] * 24,
      loss=lambda params, x: x * (params['a'] + params['b']).sum(),
    )  # fmt: skip
    self.assertTrue(all((x < 1).all() for x in names['model'].values()))

  def test_a_method_that_knows_the_staleness(self):
    summary = execute('3482ee0d/docs/asynchronous')['result'].summary
    self.assertEqual(
      [x['staleness_max'] for x in summary['contributions']], [1, 4]
    )

  def test_a_method_on_a_dirichlet_split(self):
    x = np.random.default_rng(0).normal(size=(400, 2)).astype(np.float32)
    y = np.int32(x[:, 0] > 0)
    split = execute('4fe3ef9f/docs/tasks')['dirichlet_batches']
    training_batches = split(x, y, 8, clients=2, alpha=1.0)

    def batches(name, lease):
      return training_batches(lease) if name == 'train' else [{'x': x, 'y': y}]

    def loss(model, batch):
      return optax.softmax_cross_entropy_with_integer_labels(
        model(batch['x']), batch['y']
      ).mean()

    task = NnxTask(lambda rngs: nnx.Linear(2, 2, rngs=rngs), loss, batches)
    shutil.copy(stored('4fe3ef9f/docs/asynchronous'), 'my_code.py')
    sys.path.insert(0, str(self.folder))
    config = short_config(method='my_code:make')
    self.assert_trained(diloco_jax.run(task, config, 'virtual'))

  @pytest.mark.extended
  def test_the_federated_example(self):
    pytest.importorskip('sklearn')
    self.copy_examples()
    loss = self.train_virtually('federated.py')
    self.assertLess(loss, math.log(10))

  @pytest.mark.extended
  def test_a_sweep_of_three_methods(self):
    execute('4fe3ef9f/README')
    self.assertEqual(self.output.getvalue().count(' 1 of 1 '), 3)

  @pytest.mark.extended
  def test_debugging_in_a_notebook(self):
    execute(
      '3482ee0d/docs/notebooks', jax=jax, jnp=jax.numpy, diloco_jax=diloco_jax,
      make_model=lambda rngs: nnx.Linear(2, 1, rngs=rngs),
      batches=line_task().batches, config=short_config(steps=4),
    )  # fmt: skip
    self.assertIn('largest error', self.output.getvalue())

  def test_downloading_a_run(self):
    store = self.enter_context(object_store.serve('gs'))
    os.environ[locations.STAGING_VARIABLE] = str(self.folder)
    url = store.upload(archives.shared('f1fb748') / 'bucket', 'run')
    self.redirect(reading, 'local', 'gs://BUCKET/runs/first', url)
    execute('f1fb748/docs/buckets')
    printed = pathlib.Path(self.output.getvalue().strip())
    self.assertTrue((printed / 'model').is_dir())

  @pytest.mark.extended
  def test_deleting_a_milestone(self):
    store = self.enter_context(object_store.serve('gs'))
    os.environ[locations.STAGING_VARIABLE] = str(self.folder / 'staging')
    url = store.upload(archives.shared('bf78f2da') / 'bucket', 'run')
    delete = writing.delete_milestone
    self.patch(writing, 'delete_milestone', lambda _url, _step: delete(url, 16))
    execute('bf78f2da/docs/buckets', 2)
    shutil.rmtree('staging')
    diloco_jax.load(url)
    with self.assertRaises(errors.UserError):
      diloco_jax.load(url, step=16)

  @parameterized.parameters('f1fb748', 'd643459')
  def test_a_mixture(self, release):
    for name in ('web', 'code'):
      os.mkdir(name)
    pathlib.Path('web/a.txt').write_text('w' * 4000)
    table = pyarrow.table({'content': ['c' * 100] * 100})
    pyarrow.parquet.write_table(table, 'code/a.parquet')
    config = short_config(**{'data.sequence': 16, 'data.batch': 64})
    execute(f'{release}/docs/data', config=config)
    task = assembly.make_task(config_lib.resolve(config))
    tokens = jax.tree.leaves(assembly.first_batch(task))[0]
    self.assertAlmostEqual(np.mean(tokens == ord('w')), 0.75, delta=0.1)
    self.assertAlmostEqual(np.mean(tokens == ord('c')), 0.25, delta=0.1)

  def test_batches_from_a_source(self):
    task = line_task()
    rows = next(task.batches('test', None))
    task.source, task.held_out = sources.Arrays(**rows), [rows]
    task.batch, task.seed = 8, 0
    batches = execute('v0_1_0/docs/data')['batches']
    task.batches = types.MethodType(batches, task)
    self.assert_trained(diloco_jax.run(task, short_config(), 'virtual'))

  def test_flax_modules(self):
    class MyLinenModel(linen.Module):
      @linen.compact
      def __call__(self, x, train):
        return linen.Dense(1)(x)[:, 0]

    class MyNnxModel(nnx.Module):
      def __init__(self, rngs):
        self.base = nnx.Linear(2, 1, rngs=rngs)
        self.lora = nnx.Linear(2, 1, rngs=rngs)

      def __call__(self, x):
        return (self.base(x) + self.lora(x))[:, 0]

    page, config = 'f1fb748/docs/tasks', short_config()
    names = execute(
      page, 1, MyLinenModel=MyLinenModel, MyNnxModel=MyNnxModel,
      batches=line_task().batches, diloco_jax=diloco_jax,
    )  # fmt: skip
    self.assert_trained(diloco_jax.run(names['task'], config, 'virtual'))
    names = execute(
      page, 3, **names, make_model=MyNnxModel, loss=names['nnx_loss']
    )
    result = diloco_jax.run(names['task'], config, 'virtual', 'runs/mine')
    self.assert_trained(result)
    model = execute(page, 2, **names)['model']
    self.assertEqual(model(np.ones((3, 2), np.float32)).shape, (3,))

  def train_virtually(self, config_file, *words):
    self.command(
      'train', f'--config={config_file}', '--workdir=run', '--config.steps=48',
      '--config.launch.runtime=virtual', *words,
    )  # fmt: skip
    self.command('evaluate', '--workdir=run')
    return float(re.findall(r'(?m)^loss: (.*)', self.output.getvalue())[-1])

  @parameterized.parameters('f1fb748', 'c79ef4d', 'bf78f2da')
  def test_the_extensions(self, release):
    code = blocks(f'{release}/docs/extending')
    pathlib.Path('config.py').write_text(code.pop(1))
    pathlib.Path('mine.py').write_text('\n'.join(code.values()))
    loss = self.train_virtually('config.py', '--config.islands=2')
    self.assertTrue(math.isfinite(loss))

  def test_a_codec_with_state_and_the_arms_of_a_sweep(self):
    code = blocks('c79ef4d/docs/extending')
    pathlib.Path('config.py').write_text(code.pop(1))
    pathlib.Path('mine.py').write_text('\n'.join(code.values()))
    self.command(
      'sweep', '--config=config.py', '--workdir=sweep', '--config.steps=24',
      '--config.islands=2', '--config.sync.download=mine:StochasticInt8',
      f'--arms={stored("c79ef4d/docs/sweeps")}', '--baseline=false',
    )  # fmt: skip
    self.assertEqual(self.output.getvalue().count(' 1 of 1 '), 3)

  def test_the_spirals(self):
    self.copy_examples()
    self.assertLess(self.train_virtually('spirals_config.py'), math.log(3))

  @pytest.mark.extended
  def test_the_settings_for_own_code(self):
    self.check_own_code('f1fb748/README')

  def test_the_settings_for_own_code_with_an_island_rule(self):
    self.check_own_code('bf78f2da/README', 2)

  def check_own_code(self, page, *numbers):
    self.copy_examples()
    pathlib.Path('my_code.py').write_text(
      'from spirals import make_task, trimmed_mean\n'
      'from spirals import outer_optimizer as make_outer\n'
      'from tests.compatibility.bf78f2da.stored_rule import make as make_rule\n'
    )
    config = short_config()
    config.task_args = {'width': 8}
    execute(page, *numbers, config=config)
    task = assembly.make_task(config_lib.resolve(config))
    self.assert_trained(diloco_jax.run(task, config, 'virtual'))


@pytest.mark.slow
class TimedProgramsTest(ProgramCase):
  def test_a_task_in_threads_and_on_separate_machines(self):
    self.set_defaults({'inner.lr': 0.1})
    names = execute('v0_1_0/docs/tasks', 1, 2)
    self.assert_trained(names['result'])
    slope = names['result'].params['slope']
    np.testing.assert_allclose(slope, [1, -2], atol=0.5)

    self.serve_in_background()
    names['config'].islands = 1
    execute('v0_1_0/docs/tasks', 3, **names)
    self.assertEqual(self.syncer.result(TIMEOUT_S), 0)
    served = diloco_jax.load('runs/line', names['Line']()).params
    np.testing.assert_allclose(served['slope'], [1, -2], atol=0.5)

  @parameterized.parameters(*RELEASES[1:5], *RELEASES[7:9])
  def test_the_api_page(self, release):
    names = execute(f'{release}/docs/api')
    np.testing.assert_allclose(names['result'].params['w'], [1, -2], atol=0.05)
    np.testing.assert_equal(names['params']['w'], names['result'].params['w'])
    self.assertIn('recovered', [x['kind'] for x in names['resumed'].tape])
    np.testing.assert_allclose(names['theta']['w'], [-0.707] * 2, atol=1e-3)

    # A synchronous run does not depend on the speeds of the two islands.
    config = names['config']
    config.preset, config.sync.fragments = 'diloco', 1
    config.outer.lr, config.outer.momentum = 1.0, 0.0
    names['run_config'] = config_lib.resolve(config)
    self.serve_in_background()
    names['run_syncer']()
    island = in_background(names['run_island'], self.address)
    loop = in_background(names['train_island'], self.address, self.token)
    np.testing.assert_allclose(loop.result(TIMEOUT_S)['w'], [1, -2], atol=0.05)
    self.assertEqual(island.result(TIMEOUT_S), 0)
    self.assertEqual(self.syncer.result(TIMEOUT_S), 0)

  @parameterized.parameters('params', 'factory')
  def test_an_own_loop_from_pretrained_weights(self, source):
    page = 'f1fb748/docs/tasks'
    weights = "def load_pretrained(): return {'w': np.float32([5, 5])}"
    pathlib.Path('my_loop.py').write_text(
      f'import numpy as np\n{weights}\n{blocks(page)[5]}'
    )
    sys.path.insert(0, str(self.folder))
    config = short_config(islands=1, preset='diloco')
    config.outer.lr, config.outer.momentum = 1.0, 0.0
    self.serve_in_background()
    if source == 'params':
      execute(
        page, 4, **vars(importlib.import_module('my_loop')), launch=launch,
        pathlib=pathlib, run_config=config_lib.resolve(config),
      )  # fmt: skip
    else:
      config.task = 'my_loop:pretrained'
      launch.serve(config_lib.resolve(config), pathlib.Path('runs/tuned'))
    names = execute(
      'v0_1_0/README', 2, params={'w': np.zeros(2, np.float32)},
      token=self.token, opt_state=None, batches=itertools.repeat(1),
      train_step=lambda p, state, x: ({'w': p['w'] + x}, state, 1.0),
      tokens_per_batch=8,
    )  # fmt: skip
    self.assertEqual(self.syncer.result(TIMEOUT_S), 0)
    np.testing.assert_allclose(names['params']['w'], [5 + config.steps] * 2)

  def test_an_own_loop_with_nnx(self):
    model = nnx.Linear(2, 1, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param)

    def train_step(model, optimizer, x):
      grads = nnx.grad(lambda model: ((model(x) - 5) ** 2).mean())(model)
      optimizer.update(model, grads)

    config = short_config(islands=1, preset='diloco')
    config.outer.lr, config.outer.momentum = 1.0, 0.0
    self.serve_in_background()
    launch.serve(
      config_lib.resolve(config),
      pathlib.Path('run'),
      params=nnx.state(model, nnx.Param),
    )
    load = diloco_jax.load

    def load_when_finished(*args):
      self.assertEqual(self.syncer.result(TIMEOUT_S), 0)
      return load(*args)

    self.patch(diloco_jax, 'load', load_when_finished)
    x = np.ones((1, 2), np.float32)
    execute(
      '6b95758/docs/tasks', 2, nnx=nnx, diloco_jax=diloco_jax, model=model,
      optimizer=optimizer, address=self.address, token=self.token, DIR='run',
      train_step=train_step, batches=itertools.repeat(x), tokens_per_batch=1,
      ParametersOnly=ParametersOnly,
    )  # fmt: skip
    np.testing.assert_allclose(model(x), 5, atol=0.05)

  def test_the_digits(self):
    self.copy_examples()
    self.serve_in_background()
    self.patch(sys, 'argv', ['task.py', 'runs/digits'])
    execute_script('task.py')
    os.environ |= {'SYNCER': self.address, 'TOKEN': self.token}
    islands = [in_background(execute_script, 'digits_island.py') for _ in 'ab']
    for island in islands:
      self.assertGreater(island.result(TIMEOUT_S)['accuracy'], 0.7)
    self.assertEqual(self.syncer.result(TIMEOUT_S), 0)

  def test_fine_tuning(self):
    self.mock_the_hub()
    self.set_defaults(SHORT_RUN | TEXT)
    self.assert_trained(execute('f1fb748/docs/finetuning', 1)['result'])
    self.command('export', '--workdir=runs/python', '--out=my_model')
    pytest.importorskip('transformers')
    names = execute('f1fb748/docs/finetuning', 2)
    tokens = names['tokenizer']('def f', return_tensors='pt').input_ids
    self.assertTrue(names['model'](tokens).logits.isfinite().all())


@pytest.mark.slow
@pytest.mark.extended
class OwnLoopsTest(ProgramCase):
  RELEASE = 'd643459'

  def train(self, name, steps, *processes):
    """Runs an example as one island, and returns its globals and the model."""
    path = stored(f'{self.RELEASE}/experiments/bring_your_own/{name}_island')
    os.environ['PYTHONPATH'] = str(HERE.parents[1])
    with fourth_release.running(
      'syncer', '--config=connect', '--workdir=run', f'--config.steps={steps}',
      '--config.islands=1', '--config.launch.port=0',
      '--config.metrics.status_port=-1',
    ) as syncer:  # fmt: skip
      os.environ['SYNCER'] = fourth_release.wait_for_address(syncer, 'run')
      os.environ['TOKEN'] = pathlib.Path('run/token').read_text('utf-8').strip()
      children = []
      for variables in processes:
        child = subprocess.Popen(
          [sys.executable, path], env=os.environ | variables
        )
        children.append(self.enter_context(child))
        self.addCleanup(child.kill)
      for child in children:
        self.assertEqual(child.wait(TIMEOUT_S), 0)
    return runpy.run_path(str(path)), diloco_jax.load('run')

  def test_the_pmap_resnet(self):
    names, model = self.train('pmap_resnet', 300, {'JAX_NUM_CPU_DEVICES': '2'})
    metrics = names['evaluate'](model.params, model.state)
    self.assertGreater(metrics['accuracy'], 0.9)

  def test_the_fsdp_transformer(self):
    os.environ['COORDINATOR'] = f'127.0.0.1:{portpicker.pick_unused_port()}'
    ranks = {'RANK': '0'}, {'RANK': '1'}
    names, model = self.train('fsdp_transformer', 100, *ranks)
    tokens = names['sequences'](np.random.default_rng(9))
    self.assertLess(names['loss_fn'](model.params, tokens), 0.1)


class LaterOwnLoopsTest(OwnLoopsTest):
  RELEASE = '6b95758'


class GalleryTest(ProgramCase):
  def test_every_method_traces(self):
    gallery = self.import_gallery()
    self.assertEqual(tuple(gallery.methods.GALLERY), GALLERY)
    setup = gallery.common.Setup(islands=2, steps=8, period=4)
    params = {'kernel': np.ones((64, 64), 'f'), 'bias': np.ones(64, 'f')}
    batches = {'x': np.ones((8, 2, 1, 64), 'f')}

    def loss(params, batch):
      return (batch['x'] @ params['kernel'] @ params['bias']).sum()

    for name, make in gallery.methods.METHODS.items():
      with self.subTest(name):
        loop = functools.partial(gallery.training.loop, make(setup), loss)
        model = jax.eval_shape(loop, params, batches)
        self.assertEqual(model['kernel'].shape, (64, 64))


@pytest.mark.extended
class GalleryRunsTest(ProgramCase):
  @parameterized.parameters(
    *((x, 'transformation') for x in GALLERY),
    ('sparseloco', 'virtual'),
    ('scaffold', 'one_program'),
  )
  def test_it_trains(self, name, runtime):
    short = '--islands=2', '--steps=48', '--period=4'
    self.import_gallery().main([name, f'--runtime={runtime}', *short])
    loss = re.search(r'held-out loss (\S+);', self.output.getvalue())[1]
    self.assertLess(float(loss), 5)  # Guessing bytes gives 5.55.


@pytest.mark.extended
class NotebooksTest(ProgramCase):
  @parameterized.parameters(
    *itertools.product(RELEASES[:2], NOTEBOOKS),
    ('d643459', 'quickstart'),
    ('6b95758', 'quickstart'),
    ('6b95758', 'decoupled_diloco_explained'),
    *(('4fe3ef9f', x) for x in NOTEBOOKS),
  )
  def test_it_runs(self, release, name):
    from matplotlib import pyplot

    show = self.patch(pyplot, 'show', side_effect=lambda: pyplot.close('all'))
    self.enter_context(jax.numpy_rank_promotion('allow'))
    if name != 'bring_your_own_model':
      self.set_defaults(SMALL_MODEL)
    names = execute(f'{release}/colabs/{name}')
    self.assertGreaterEqual(show.call_count, 2)
    if 'result' in names:
      self.assert_trained(names['result'])

  @parameterized.parameters('c79ef4d', '6b95758')
  def test_the_chat_model(self, release):
    from matplotlib import pyplot

    self.patch(pyplot, 'show')
    model = tiny_models.write(
      self.folder / 'base', max_position_embeddings=8192
    )
    (model / 'chat_template.jinja').write_text(write_runs.TEMPLATE)
    page = f'{release}/colabs/fine_tune_a_chat_model'
    names = execute(page, *range(3, 9), MODEL=str(model), STEPS=8)
    self.assert_trained(names['result'])
    self.assertTrue((names['adapter'] / 'adapter_config.json').exists())

  @parameterized.parameters('bf78f2da', '3482ee0d')
  def test_writing_a_method(self, release):
    from matplotlib import pyplot

    self.patch(pyplot, 'show', side_effect=lambda: pyplot.close('all'))
    source = HERE.parents[1]  # Later notebooks use today's `experiments`.
    if release == 'bf78f2da':
      self.import_gallery()
      source = HERE / 'bf78f2da/programs'
    names = execute(
      f'{release}/colabs/write_a_method', *range(3, 8), STEPS=96, SEEDS=[1],
      SOURCE=source, pathlib=pathlib, sys=sys,
    )  # fmt: skip
    self.assert_trained(names['result'])
    self.assertNotEmpty(names['rows'])
    self.assertLess(names['found']['1-bit MuLoCo'][0].held_out_loss, 4)

  def test_the_sweep(self):
    from matplotlib import pyplot

    self.patch(pyplot, 'show')
    page = 'c79ef4d/colabs/sweep_a_merge_rule'
    names = execute(page, 2, 3) | {'STEPS': 48, 'SEEDS': [0]}
    self.patch(
      sys.modules['__main__'], 'sign_vote', names['sign_vote'], create=True
    )
    self.assertLen(execute(page, 4, 5, 6, **names)['best'], 2)


if __name__ == '__main__':
  absltest.main()
