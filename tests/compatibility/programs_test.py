"""The programs, commands and names in the newest release's manual work."""

import contextlib
import dataclasses
import doctest
import functools
import io
import itertools
import json
import math
import os
import pathlib
import pkgutil
import queue
import re
import runpy
import shlex
import shutil
import signal
import string
import subprocess
import sys
import types
from typing import NamedTuple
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
from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax import launch
from diloco_jax import main
from diloco_jax.bucket import reading
from diloco_jax.bucket import writing
from diloco_jax.chaos import real
from diloco_jax.cli import parser
from diloco_jax.cli.subcommands import compare
from diloco_jax.config import fleet
from diloco_jax.config import serialization
from diloco_jax.data import samples
from diloco_jax.launch import ray_manifest
from diloco_jax.launch.cloud import options as tpu_vm_options
from diloco_jax.sweeps import design
from diloco_jax.sweeps import sweep as sweep_lib
from diloco_jax.tasks import NnxTask
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.transport import grpc
from experiments.methods import __main__ as gallery
from tests import projects
from tests.compatibility import archives
from tests.data import object_store
from tests.models.pretrained import tiny_models
from tests.projects import in_background

pytestmark = pytest.mark.integration


class Break(NamedTuple):
  """An edit that the changelog asks users to make in a stored file."""

  name: str  # What has changed, as the changelog writes it in backticks.
  file: str  # A path below `PROGRAMS`, such as 'commands.txt' or 'docs/api.py'.
  old: str  # Text that occurs exactly once in that file.
  new: str


BREAKS: tuple[Break, ...] = ()

VERSION = '0.12.0'
ROOT = pathlib.Path(__file__).parents[2]
PROGRAMS = archives.HERE / '0e846b4b' / 'programs'
EXAMPLES = pathlib.Path('experiments/bring_your_own')
TIMEOUT_S = 300
# What a reader types for the placeholders whose form is checked.
PLACEHOLDERS = {
  'CONFIG': 'quickstart',
  'FILE': 'site.invite',
  'K': '0',
  'PROJECT': 'project',
  'TOKENIZER': 'tokenizer.json',
}
SMALL_MODEL = {'model.width': 16, 'model.heads': 2}
SHORT_RUN = {
  'islands': 2,
  'steps': 8,
  'data.batch': 8,
  'inner.warmup_steps': 1,
  'sync.fragments': 1,
  'sync.period': 4,
  'metrics.tensorboard': False,
}
# The global model of such a run is the islands' mean, whatever their speeds.
AVERAGING = {
  'preset': 'diloco',
  'sync.fragments': 1,
  'outer.lr': 1.0,
  'outer.momentum': 0.0,
}
CHAT_TEMPLATE = (
  '{% for x in messages %}{{ x.role[0] }}:{{ x.content }}{{ eos_token }}'
  '{% endfor %}{% if add_generation_prompt %}a:{% endif %}'
)


def read(file):
  """Returns a stored file after the edits of `BREAKS`."""
  text = (PROGRAMS / file).read_text('utf-8')
  for edit in BREAKS:
    if edit.file == file:
      text = text.replace(edit.old, edit.new)
  return text


def blocks(page):
  """Returns the code blocks of a page or notebook by their numbers."""
  parts = re.split(r'(?m)^# %% (\d+)\n', read(f'{page}.py'))
  return dict(zip(map(int, parts[1::2]), parts[2::2], strict=True))


def execute(page, *numbers, **names):
  """Runs blocks, by default all, among `names`, and returns their globals.

  An interactive block must print what the page shows.
  """
  code = blocks(page)
  names.setdefault('__name__', '__main__')
  for number in numbers or code:
    title = f'{page}, block {number}'
    if not code[number].startswith('>>>'):
      exec(compile(code[number], title, 'exec'), names)
      continue
    test = doctest.DocTestParser().get_doctest(code[number], {}, title, None, 0)
    test.globs = names
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
    report = []
    outcome = runner.run(test, out=report.append, clear_globs=False)
    assert not outcome.failed, ''.join(report)
  return names


def changelog_names():
  """Returns what the changelog has put in backticks since the release."""
  text = (ROOT / 'CHANGELOG.md').read_text('utf-8')
  newer, heading, _ = text.partition(f'## [{VERSION}]')
  assert heading
  return set(re.findall(r'`([^`\n]+)`', newer))


def short_config(settings=None):
  config = config_lib.default_config()
  config.update_from_flattened_dict(SHORT_RUN | (settings or {}))
  return config


def regression():
  """Returns the task of the API page, whose true weights are 1 and -2."""
  return execute('docs/api', 1, 4)['task']


class ProgramCase(parameterized.TestCase):
  """Gives programs the context that their pages leave to the reader."""

  def setUp(self):
    super().setUp()
    self.folder = projects.make(self)
    sys.path.insert(0, str(self.folder))
    self.enter_context(contextlib.chdir(self.folder))
    self.enter_context(mock.patch.dict(os.environ))
    self.enter_context(np.printoptions())  # The API page changes them.
    self.output = self.enter_context(contextlib.redirect_stdout(io.StringIO()))
    for path in PROGRAMS.glob('experiments/**/*.py'):
      copy = path.relative_to(PROGRAMS)
      copy.parent.mkdir(parents=True, exist_ok=True)
      copy.write_text(read(copy.as_posix()), 'utf-8')
    for path in EXAMPLES.glob('*.py'):  # Other tests import today's examples.
      sys.modules.pop(path.stem, None)
      self.addCleanup(sys.modules.pop, path.stem, None)

  def patch(self, owner, name, *new, **options):
    return self.enter_context(mock.patch.object(owner, name, *new, **options))

  def save(self, file, *code):
    (self.folder / file).write_text('\n'.join(code), 'utf-8')

  def redirect(self, owner, name, placeholder, value):
    """Makes a function take `value` where it is given `placeholder`."""
    function = getattr(owner, name)

    def redirected(*args, **kwargs):
      args = [value if x == placeholder else x for x in args]
      return function(*args, **kwargs)

    self.patch(owner, name, redirected)

  def serve_in_background(self):
    """Makes `launch.serve` listen on loopback and return at once."""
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
      self.token = pathlib.Path(workdir, 'token').read_text('utf-8').strip()

    self.patch(grpc, 'serve', listen_and_announce)
    self.patch(launch, 'serve', start)
    self.patch(signal, 'signal')  # Only the main thread can install handlers.

  def tiny_model(self):
    """Returns the folder of a tiny chat model, which also mocks the Hub."""
    model = self.folder / ('a1' * 20)  # The Hub names a folder for its commit.
    tiny_models.write(model, max_position_embeddings=8192)
    (model / 'chat_template.jinja').write_text(CHAT_TEMPLATE)
    self.patch(huggingface_hub, 'try_to_load_from_cache')
    self.patch(huggingface_hub, 'snapshot_download', return_value=str(model))
    return model

  def command(self, *words):
    self.assertEqual(main.main(['', *words]), 0, self.output.getvalue())

  def assert_trained(self, result):
    self.assertEqual(result.summary['status'], 'ok')
    self.assertGreater(result.summary['merges'], 0)
    self.assertTrue(math.isfinite(result.summary['eval_loss']))

  def assert_trains(self, task, config):
    self.assert_trained(diloco_jax.run(task, config, 'virtual'))


class NamesTest(ProgramCase):
  def test_the_changelog_lists_each_break(self):
    for edit in BREAKS:
      self.assertIn(edit.name, changelog_names())
      stored = (PROGRAMS / edit.file).read_text('utf-8')
      self.assertEqual(stored.count(edit.old), 1, edit)

  def help_of(self, function, *words):
    text = io.StringIO()
    with contextlib.redirect_stdout(text), contextlib.suppress(SystemExit):
      function(words)
    return text.getvalue()

  def test_each_name_exists_or_is_in_the_changelog(self):
    shown = json.loads(read('documented.json'))
    subcommands = self.help_of(main.main, '', '--help')
    helps = [
      self.help_of(main.main, '', x, '--helpfull')
      for x in shown['subcommands'].split()
    ]
    helps.append(self.help_of(tpu_vm_options.parse, '--help'))
    helps.append(self.help_of(ray_manifest.parse, '--help'))
    all_flags = set(re.findall(r'--(?:\[no\])?(\w+)', ' '.join(helps)))
    tasks = 'language_model', 'masked_language_model', 'image_classification'
    configs = [config_lib.default_config(x) for x in tasks]
    files = (ROOT / 'diloco_jax').rglob('*.py')
    source = ' '.join(x.read_text('utf-8') for x in files)

    def resolves(name):
      with contextlib.suppress(ImportError, AttributeError):
        return pkgutil.resolve_name(name) is not None
      return False

    def is_setting(name):
      for config in configs:
        with contextlib.suppress(KeyError):
          functools.reduce(lambda x, key: x[key], name.split('.'), config)
          return True
      return False

    exists = {
      'python': resolves,
      'subcommands': lambda x: re.search(rf'\b{x}\b', subcommands),
      'flags': lambda x: x.removeprefix('--') in all_flags,
      'settings': is_setting,
      'configs': lambda x: resolves(f'diloco_jax.config.builtin.{x}'),
      'environment': lambda x: x in source,
      'scripts': lambda x: (ROOT / x).is_file(),
    }
    listed = changelog_names()
    listed |= {f'diloco_jax.{x}' for x in listed}
    missing = [
      name
      for kind, names in shown.items()
      for name in names.split()
      if name not in listed and not exists[kind](name)
    ]
    self.assertEmpty(missing)


class CommandsTest(ProgramCase):
  def test_they_parse_and_their_configs_resolve(self):
    shutil.copy(self.tiny_model() / 'tokenizer.json', '.')
    self.save('my_code.py', blocks('docs/asynchronous')[1])
    self.save('trace.csv', 'minutes,count\n0,13\n')
    variables = {'HOME': str(self.folder)}
    for line in read('commands.txt').splitlines():
      if assignment := re.fullmatch(r"(\w+)='(.*)'", line):
        variables[assignment[1]] = assignment[2]
      elif not line.startswith('#'):
        with self.subTest(line):
          self.check(string.Template(line).safe_substitute(variables))

  def check(self, line):
    line = re.sub(
      r'(?<==)[A-Z]+\b', lambda x: PLACEHOLDERS.get(x[0], x[0]), line
    )
    program, *words = shlex.split(line.removeprefix('python -m '))
    if program == 'cp':  # It copies a file from the package's folder.
      shutil.copy(diloco_jax.__path__[0] + words[0].rpartition(')')[2], '.')
    elif program == 'experiments.methods':
      trainer = self.patch(gallery.training, 'Trainer')
      trainer.return_value.train.return_value = 0.0, 0
      gallery.main(words)
    elif program == 'diloco_jax.launch.tpu_vm':
      self.assertEmpty(tpu_vm_options.parse(words).settings)
    elif program == 'diloco_jax.launch.ray_manifest':
      # Without these sizes, it would plan the run.
      sizes = '--head_memory=8Gi', '--worker_memory=8Gi', '--head_cpus=2'
      self.assertEmpty(ray_manifest.parse([*words, *sizes]).settings)
    elif words[0] == 'compare':  # Only the subcommand takes its runs apart.
      compared = self.patch(compare, 'compare')
      self.command(*words)
      self.assertEqual(compared.call_args.args[0], words[1:])
    else:
      self.assertIn(program, ('diloco-jax', 'diloco_jax'))
      values = flags.FlagValues()
      parser.parse([program, *words], values)
      if 'config' in values and values.config is not None:
        self.resolve(words[0], values)

  def resolve(self, subcommand, values):
    config, given = values.config, values.flag_values_dict()
    if subcommand == 'goodput':
      fleet.resolve(config)
    elif subcommand in ('sweep', 'tune') or given.get('grid'):
      grid = sweep_lib.parse_grid(config, given.get('grid') or ())
      if given.get('methods'):
        grid['method'] = given['methods'].split(',')
      arms = sweep_lib.load_arms(given['arms']) if given['arms'] else {}
      runs = design.runs(config, grid, arms, [0], baseline=False)
      self.assertNotEmpty(runs)
    else:
      run = config_lib.resolve(config, flags=tuple(parser.settings(values)))
      folder = given.get('workdir')
      if str(folder).startswith('runs/'):  # Later commands may start from it.
        folder.mkdir(parents=True, exist_ok=True)
        serialization.save(run, folder)

  def test_the_fault_plans_load(self):
    self.save('faults.py', blocks('docs/chaos')[1])
    plan = real.load('faults.py', 3, 0)
    self.assertEqual([x.at for x in plan.faults], [30, 60, 90])
    self.assertNotEmpty(real.load('experiments/chaos/storm.py', 6, 0).faults)


@pytest.mark.slow
@pytest.mark.untimed
class UntimedProgramsTest(ProgramCase):
  def test_the_transformation(self):
    execute('docs/transformation')

  def test_a_method_that_knows_the_staleness(self):
    self.assert_trained(execute('docs/asynchronous')['result'])

  def test_a_dirichlet_split(self):
    x = np.random.default_rng(0).normal(size=(400, 2)).astype(np.float32)
    y = np.int32(x[:, 0] > 0)
    split = execute('docs/tasks', 4)['dirichlet_batches']
    training_batches = split(x, y, 8, clients=2, alpha=1.0)

    def batches(name, lease):
      return training_batches(lease) if name == 'train' else [{'x': x, 'y': y}]

    def loss(model, batch):
      return optax.softmax_cross_entropy_with_integer_labels(
        model(batch['x']), batch['y']
      ).mean()

    task = NnxTask(lambda rngs: nnx.Linear(2, 2, rngs=rngs), loss, batches)
    self.save('my_code.py', blocks('docs/asynchronous')[1])
    self.assert_trains(task, short_config({'method': 'my_code:make'}))

  def test_a_mixture(self):
    for name in ('web', 'code'):
      os.mkdir(name)
    self.save('web/a.txt', 'w' * 4000)
    table = pyarrow.table({'content': ['c' * 100] * 100})
    pyarrow.parquet.write_table(table, 'code/a.parquet')
    config = short_config({'data.sequence': 16, 'data.batch': 64})
    execute('docs/data', config=config)
    task = diloco_jax.make_task(config)
    batch = next(iter(task.batches('train', samples.Lease(0, 2, 0, -1))))
    tokens = jax.tree.leaves(batch)[0]
    self.assertAlmostEqual(np.mean(tokens == ord('w')), 0.75, delta=0.1)
    self.assertAlmostEqual(np.mean(tokens == ord('c')), 0.25, delta=0.1)

  def test_reading_one_batch(self):
    batch = execute('docs/troubleshooting', task=regression())['batch']
    self.assertEqual(batch['x'].shape, (8, 2))

  def test_a_run_in_a_bucket(self):
    store = self.enter_context(object_store.serve('gs'))
    os.environ['DILOCO_JAX_STAGING_DIR'] = str(self.folder / 'staging')
    url = store.upload(archives.shared('bf78f2da') / 'bucket', 'run')
    self.redirect(reading, 'local', 'gs://BUCKET/runs/first', url)
    execute('docs/buckets', 1)
    printed = pathlib.Path(self.output.getvalue().strip())
    self.assertTrue((printed / 'model').is_dir())

    self.redirect(writing, 'delete_milestone', 'gs://BUCKET/runs/first', url)
    self.redirect(writing, 'delete_milestone', 4000, 16)
    execute('docs/buckets', 2)
    shutil.rmtree('staging')
    with self.assertRaisesRegex(errors.UserError, '16'):
      diloco_jax.load(url, step=16)


@pytest.mark.slow
class TimedProgramsTest(ProgramCase):
  def test_the_api_page(self):
    names = execute('docs/api')
    names['config'].update_from_flattened_dict(AVERAGING)
    names['run_config'] = config_lib.resolve(names['config'])
    self.serve_in_background()
    names['run_syncer']()
    island = in_background(names['run_island'], self.address)
    loop = in_background(names['train_island'], self.address, self.token)
    np.testing.assert_allclose(loop.result(TIMEOUT_S)['w'], [1, -2], atol=0.05)
    self.assertEqual(island.result(TIMEOUT_S), 0)
    self.assertEqual(self.syncer.result(TIMEOUT_S), 0)

  def test_a_syncer_with_pretrained_weights(self):
    weights = "def load_pretrained(): return {'w': np.float32([5, 5])}"
    self.save('mine.py', 'import numpy as np', weights, blocks('docs/tasks')[6])
    config = short_config(AVERAGING | {'islands': 1, 'task': 'mine:pretrained'})
    self.serve_in_background()
    launch.serve(config_lib.resolve(config), 'run')
    zeros = {'w': np.zeros(2, np.float32)}
    island = diloco_jax.connect(self.address, zeros, token=self.token)
    np.testing.assert_array_equal(island.params['w'], [5, 5])
    while not island.should_stop:
      island.step(island.params, tokens=8)
    self.assertEqual(self.syncer.result(TIMEOUT_S), 0)

  @pytest.mark.extended
  def test_an_own_loop_with_nnx(self):
    model = nnx.Linear(2, 1, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param)

    def train_step(model, optimizer, x):
      grads = nnx.grad(lambda model: ((model(x) - 5) ** 2).mean())(model)
      optimizer.update(model, grads)

    run = config_lib.resolve(short_config(AVERAGING | {'islands': 1}))
    self.serve_in_background()
    launch.serve(run, 'run', params=nnx.state(model, nnx.Param))
    load = diloco_jax.load

    def load_when_finished(*args):
      self.assertEqual(self.syncer.result(TIMEOUT_S), 0)
      return load(*args)

    self.patch(diloco_jax, 'load', load_when_finished)
    x = np.ones((1, 2), np.float32)
    execute(
      'docs/loops', nnx=nnx, diloco_jax=diloco_jax, model=model,
      optimizer=optimizer, address=self.address, token=self.token, DIR='run',
      train_step=train_step, batches=itertools.repeat(x), tokens_per_batch=1,
      ParametersOnly=ParametersOnly,
    )  # fmt: skip
    np.testing.assert_allclose(model(x), 5, atol=0.05)


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.extended
class LongProgramsTest(ProgramCase):
  def test_the_readme(self):
    execute('README')
    self.assertEqual(self.output.getvalue().count(' 1 of 1 '), 3)

  def test_reading_a_model(self):
    self.save('text.txt', 'The sea carries every boat. ' * 200)
    text = {'data.path': 'text.txt', 'data.sequence': 16, 'model.depth': 1}
    config = short_config(SMALL_MODEL | text)
    task = diloco_jax.make_task(config)
    result = diloco_jax.run(task, config, 'virtual', 'runs/first')
    loaded = execute('docs/first_steps')['params']
    jax.tree.map(np.testing.assert_array_equal, loaded, result.params)

    self.redirect(
      ocp.StandardCheckpointer,
      'restore',
      '/absolute/path/to/run/model',
      self.folder / 'runs/first/model',
    )
    restored = execute('docs/checkpoints')['params']
    jax.tree.map(np.testing.assert_array_equal, restored, result.params)

  def test_fine_tuning(self):
    pytest.importorskip('transformers')
    self.save('text.txt', 'The sea carries every boat. ' * 200)
    config = tiny_models.config(self.tiny_model(), data__path='text.txt')
    execute('docs/api', 1, 12)['fine_tune'](config, 'my_model')
    names = execute('docs/finetuning')
    tokens = names['tokenizer']('def f', return_tensors='pt').input_ids
    self.assertTrue(names['model'](tokens).logits.isfinite().all())

  def test_flax_modules(self):
    class MyLinenModel(linen.Module):
      @linen.compact
      def __call__(self, x, train):
        return linen.Dense(1)(x)[:, 0]

    class MyNnxModel(nnx.Linear):
      def __init__(self, rngs):
        super().__init__(2, 1, rngs=rngs)

      def __call__(self, x):
        return super().__call__(x)[:, 0]

    batches = regression().batches
    models = {'MyLinenModel': MyLinenModel, 'MyNnxModel': MyNnxModel}
    names = execute('docs/tasks', 1, batches=batches, **models)
    self.assert_trains(names['task'], short_config())
    nnx_task = NnxTask(MyNnxModel, names['nnx_loss'], batches)
    self.assert_trains(nnx_task, short_config())

  def test_debugging_in_a_notebook(self):
    execute(
      'docs/notebooks', jax=jax, jnp=jax.numpy, diloco_jax=diloco_jax,
      make_model=lambda rngs: nnx.Linear(2, 1, rngs=rngs),
      batches=regression().batches, config=short_config({'steps': 4}),
    )  # fmt: skip
    self.assertIn('largest error', self.output.getvalue())

  def test_the_extensions_and_the_arms_of_a_sweep(self):
    config, *module = blocks('docs/extending').values()
    self.save('my_config.py', config)
    self.save('mine.py', blocks('docs/tasks')[3], *module)
    self.save('arms.py', blocks('docs/sweeps')[1])
    self.command(
      'sweep', '--config=my_config.py', '--workdir=sweep', '--config.steps=24',
      '--config.islands=2', '--config.sync.download=mine:StochasticInt8',
      '--config.sync.upload_filter=mine:own_experts', '--arms=arms.py',
      '--baseline=false',
    )  # fmt: skip
    self.assertEqual(self.output.getvalue().count(' 1 of 1 '), 2)

  def test_tuning(self):
    tune = diloco_jax.tune

    def tune_briefly(*args, **kwargs):
      return tune(*args, **kwargs | {'trials': 1, 'seeds': [1]})

    # Optuna is no dependency, so a stand-in calls the objective once.
    losses = []
    trial = types.SimpleNamespace(suggest_float=lambda *_, log: 0.01)
    study = types.SimpleNamespace(
      optimize=lambda objective, **_: losses.append(objective(trial))
    )
    sys.modules['optuna'] = types.SimpleNamespace(create_study=lambda: study)
    self.addCleanup(sys.modules.pop, 'optuna')
    self.patch(diloco_jax, 'tune', tune_briefly)
    task = regression()
    task.inner_optimizer = None  # Each method brings its own.
    names = execute('docs/tuning', task=task, config=short_config())
    self.assertEqual([x['status'] for x in names['rows']], ['ok'] * 6)
    self.assertTrue(math.isfinite(*losses))

  @parameterized.parameters(('spirals_config.py', 3), ('federated.py', 10))
  def test_an_example_config(self, file, classes):
    self.command(
      'train', f'--config={EXAMPLES / file}', '--workdir=run',
      '--config.steps=48', '--config.launch.runtime=virtual',
    )  # fmt: skip
    self.command('evaluate', '--workdir=run')
    loss = re.findall(r'(?m)^loss: (.*)', self.output.getvalue())[-1]
    self.assertLess(float(loss), math.log(classes))


@pytest.mark.slow
@pytest.mark.extended
class OwnLoopsTest(ProgramCase):
  def train(self, name, steps, *processes):
    """Runs an example as one island, and returns its globals and the model."""
    path = str(EXAMPLES / f'{name}_island.py')
    config, _ = parser.load('connect')
    config.islands, config.steps = 1, steps
    self.serve_in_background()
    launch.serve(config_lib.resolve(config), 'run')
    os.environ.update(
      PYTHONPATH=str(ROOT), SYNCER=self.address, TOKEN=self.token
    )
    children = []
    for variables in processes:
      child = subprocess.Popen(
        [sys.executable, path], env=os.environ | variables
      )
      children.append(self.enter_context(child))
      self.addCleanup(child.kill)
    for child in children:
      self.assertEqual(child.wait(TIMEOUT_S), 0)
    self.assertEqual(self.syncer.result(TIMEOUT_S), 0)
    return runpy.run_path(path), diloco_jax.load('run')

  def test_the_digits(self):
    names, model = self.train('digits', 400, {})
    _, accuracy = names['loss_fn'](model.params, *names['load']())
    self.assertGreater(accuracy, 0.7)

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


@pytest.mark.extended
class NotebooksTest(ProgramCase):
  def setUp(self):
    from matplotlib import pyplot

    super().setUp()
    self.patch(pyplot, 'show', side_effect=lambda: pyplot.close('all'))
    self.enter_context(jax.numpy_rank_promotion('allow'))

  def test_bring_your_own_model(self):
    self.assert_trained(execute('colabs/bring_your_own_model')['result'])

  @parameterized.parameters('quickstart', 'decoupled_diloco_explained')
  def test_with_a_small_transformer(self, name):
    default_config = config_lib.default_config

    def small_in_the_notebook(*args):
      config = default_config(*args)
      if sys._getframe(1).f_globals['__name__'] == '__main__':
        config.update_from_flattened_dict(SMALL_MODEL)
      return config

    self.patch(config_lib, 'default_config', small_in_the_notebook)
    self.assert_trained(execute(f'colabs/{name}')['result'])

  def execute_with(self, name, **parameters):
    """Runs a notebook with other values than those of its parameter cell."""
    page = f'colabs/{name}'
    first, *others = blocks(page)
    return execute(page, *others, **execute(page, first) | parameters)

  def test_fine_tune_a_chat_model(self):
    model = str(self.tiny_model())
    names = self.execute_with('fine_tune_a_chat_model', MODEL=model, STEPS=8)
    self.assert_trained(names['result'])
    self.assertTrue((names['adapter'] / 'adapter_config.json').exists())

  def test_write_a_method(self):
    names = self.execute_with('write_a_method', STEPS=48, TRIALS=1, SEEDS=[1])
    self.assertEqual([x['status'] for x in names['rows']], ['ok'] * 3)


if __name__ == '__main__':
  absltest.main()
