"""The command line as a user meets it: help, mistakes, exit codes."""

import contextlib
import io
import math
import pathlib
import re
import subprocess
import sys
from unittest import mock

from absl import flags
from absl.testing import absltest
from absl.testing import parameterized
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax import launch
from diloco_jax import main
from diloco_jax.cli import parser
from diloco_jax.cli import specs as subcommands
from diloco_jax.cli import usage
from diloco_jax.config import reference
from diloco_jax.config import schema
from docs import settings_page

ROOT = pathlib.Path(__file__).resolve().parents[2]
QUICKSTART = str(ROOT / 'experiments' / 'configs' / 'quickstart.py')

# The first three lines of a configuration file.
FILE_HEAD = """from diloco_jax import config
def get_config():
  c = config.default_config()
"""


def parsed(*words):
  """Returns the flags of `train WORDS`."""
  values = flags.FlagValues()
  parser.parse(['diloco_jax', 'train', *words], values)
  return values


class CommandTest(absltest.TestCase):
  """The real program in its own process."""

  def run_program(self, *words):
    return subprocess.run(
      [sys.executable, '-X', 'importtime', '-m', 'diloco_jax', *words],
      cwd=ROOT,
      capture_output=True,
      text=True,
      check=False,
    )

  def lines(self, text):
    return [x for x in text.splitlines() if not x.startswith('import time:')]

  def test_help(self):
    for words, wanted in (
      (
        ['--help'],
        ['Subcommands:', 'train', 'simulate', 'Example:', 'quickstart'],
      ),
      (['train', '--help'], ['--workdir', '--async_mode=false', 'islands=4']),
    ):
      result = self.run_program(*words)
      self.assertEqual(result.returncode, 0)
      for word in wanted:
        self.assertIn(word, result.stdout)
      self.assertNotIn('jax._src', result.stderr)

  def test_mistakes_exit_with_2_and_import_no_jax(self):
    folder = self.create_tempdir().full_path
    result = self.run_program(
      'train',
      f'--config={QUICKSTART}',
      f'--workdir={folder}',
      '--config.sync.priod=3',
      '--config.inner.lr=fast',
      '--async-mode=false',
      '--config.sync.quorum=9',
    )
    self.assertEqual(result.returncode, 2)
    lines = self.lines(result.stderr)
    self.assertLen(lines, 4, result.stderr[-2000:])
    for line, words in zip(
      lines,
      (
        ('--config.sync.priod', 'did you mean sync.period?'),
        ('--config.inner.lr', 'fast', 'float'),
        ('--async-mode', 'write --async_mode=false'),
        ('sync.quorum', '9', 'islands = 4'),
      ),
      strict=True,
    ):
      for word in words:
        self.assertIn(word, line)
    self.assertNotIn('jax._src', result.stderr)
    self.assertEqual(list(pathlib.Path(folder).iterdir()), [])


class VerbTest(parameterized.TestCase):
  @parameterized.parameters(
    ([], 'subcommand', 'train'),
    (['trian'], 'trian', 'did you mean train?'),
    (['zzz'], 'zzz', '--help'),
    (['--config=x.py', 'train'], '--config=x.py', 'the subcommand comes first'),
    (['plan', '--flagfile=nothing'], '--flagfile', 'No such file'),
    (['plan', '--what=ever'], '--what', 'an unknown flag'),
    (['plan', f'--config={QUICKSTART}', '--workdir=x'], 'plan does not take'),
  )
  def test_other_verbs(self, words, *wanted):
    with self.assertRaises(errors.UserError) as caught:
      parser.parse(['diloco_jax', *words], flags.FlagValues())
    self.assertLen(caught.exception.problems, 1)
    for word in wanted:
      self.assertIn(word, str(caught.exception))

  @parameterized.parameters(
    ['--help'], ['-h'], ['help'], ['train', '--help'], ['zzz', '--helpfull']
  )
  def test_help_is_never_a_mistake(self, *words):
    with (
      contextlib.redirect_stdout(io.StringIO()) as out,
      self.assertRaises(SystemExit) as caught,
    ):
      parser.parse(['diloco_jax', *words], flags.FlagValues())
    self.assertEqual(caught.exception.code, 0)
    self.assertIn('--config=FILE', out.getvalue())

  def printed(self, *words):
    with (
      contextlib.redirect_stdout(io.StringIO()) as out,
      self.assertRaises(SystemExit) as caught,
    ):
      parser.subcommand(['diloco_jax', *words])
    self.assertEqual(caught.exception.code, 0)
    return out.getvalue()

  def test_help_begins_with_the_main_settings(self):
    short, full = (
      re.findall(r'^  --config\.([a-z][\w.]*)=', self.printed('train', x), re.M)
      for x in ('--help', '--helpfull')
    )
    self.assertLen(short, 15)
    self.assertEqual(short, list(reference.MAIN))
    self.assertEqual(full[:15], short)
    self.assertLess(
      full.index('sync.limits.lease_s'), full.index('model.width')
    )
    self.assertEqual(
      re.findall(r'(?m)^\| `(.*?)`', settings_page.markdown())[:15], short
    )

  @parameterized.parameters(['--version'], ['train', '--version'])
  def test_version(self, *words):
    expected = f'diloco-jax {diloco_jax.__version__}\n'
    self.assertEqual(self.printed(*words), expected)

  @pytest.mark.integration
  def test_help_names_defaults_that_are_true(self):
    flat = config_lib.check(config_lib.default_config())[0]
    text = usage.text('train', full=True)
    for path in flat:
      is_listed = f'--config.{path}=' in text
      is_recorded = path in (*reference.RECORDED, *schema.RECORDED_PATHS)
      self.assertEqual(is_listed, not is_recorded, path)
    for path in ('preset', 'islands', 'steps', 'inner.beta1', 'launch.address'):
      self.assertIn(f'--config.{path}={flat[path]}\n', text)

  @parameterized.parameters(*parser.VERBS)
  def test_help_lists_every_declared_flag(self, verb):
    text = usage.text(verb)
    for flag in subcommands.SUBCOMMANDS[verb].flags:
      self.assertIn(f'\n  --{flag.name}', text)
    self.assertNotIn('.;', text)

  def test_all_errors_of_a_subcommand_are_reported_together(self):
    words = ['--syncer=nowhere', '--rnak=1', '--index=x', '--config.sed=1']
    with self.assertRaises(errors.UserError) as caught:
      parser.parse(['diloco_jax', 'island', *words], flags.FlagValues())
    self.assertEqual(
      [(x.where, x.fix) for x in caught.exception.problems],
      [
        ('--syncer', ''),
        ('--rnak', 'did you mean --rank?'),
        ('--index', ''),
        ('--config.sed', 'did you mean seed?'),
        ('--invite, --token_file', ''),
      ],
    )


class FlagTest(parameterized.TestCase):
  def problems(self, *words):
    with self.assertRaises(errors.UserError) as caught:
      parsed(*words)
    for problem in caught.exception.problems:
      self.assertNotIn('\n', str(problem))
    return [str(problem) for problem in caught.exception.problems]

  def config_file(self, text):
    return self.create_tempfile('given.py', text).full_path

  def test_overrides(self):
    values = parsed(
      f'--config={QUICKSTART}',
      '--workdir=x',
      '--config.sync.period=48',
      '--config.inner.lr',
      '0.5',
      '--noconfig.metrics.tensorboard',
      '--async_mode=false',
    )
    config, overrides = values.config, parser.settings(values)
    self.assertEqual(config.sync.period, 48)
    self.assertEqual(config.inner.lr, 0.5)
    self.assertFalse(config.metrics.tensorboard)
    self.assertFalse(values.async_mode)
    self.assertEqual(
      set(overrides), {'sync.period', 'inner.lr', 'metrics.tensorboard'}
    )

  def test_the_syntax_of_absl_and_ml_collections(self):
    file = self.create_tempfile(content='--config.steps=96\n').full_path
    mesh = config_lib.default_config().mesh.to_dict() | {'fsdp': 2}
    values = parsed(
      '-config', QUICKSTART, '--workdir=a', '--workdir', 'b', '--noasync_mode',
      f'--flagfile={file}', '--undefok=other', '--other=1', '--nologtostderr',
      '--config.metrics.status_port', '-1', '--config.data.path=',
      f'--config.mesh={mesh}', '--',
    )  # fmt: skip
    self.assertEqual((str(values.workdir), values.async_mode), ('b', False))
    config = values.config
    self.assertEqual((config.steps, config.metrics.status_port), (96, -1))
    self.assertEqual(config.mesh.to_dict(), mesh)

  def test_an_argument_for_get_config(self):
    head = FILE_HEAD.replace('get_config()', 'get_config(seed)')
    file = self.config_file(head + '  c.seed = int(seed)\n  return c\n')
    self.assertEqual(parsed(f'--config={file}:7').config.seed, 7)

  @parameterized.parameters(
    ('--async-mode=false', 'write --async_mode=false'),
    ('--noasync-mode', 'write --noasync_mode'),
    ('--workdri=x', 'did you mean --workdir?'),
    ('--islands=3', 'did you mean --config.islands?'),
    ('--steps=3', 'did you mean --config.steps?'),
    ('--seed=3', 'did you mean --config.seed?'),
    ('--qqqq', 'see train --help'),
    ('--async_mode=perhaps', 'perhaps'),
    ('--config.nothing.like.it=1', 'an unknown key'),
    ('--config.inner.learning=1', 'an unknown key'),
    ('--config.sync.fragmnets=1', 'did you mean sync.fragments?'),
    ('--config.steps=many', 'expected int'),
    ('--config.steps=1.5', 'expected int'),
    ('--config.sync.block=3', 'expected bool'),
    ('--config.outer.lr=x', 'expected float'),
    ('--config.sync=3', 'a section'),
    ('--config.steps', 'no value'),
    ('stray', '--NAME=VALUE'),
  )
  def test_one_wrong_word(self, word, wanted):
    found = self.problems(f'--config={QUICKSTART}', '--workdir=x', word)
    self.assertLen(found, 1)
    self.assertIn(word.split('=')[0], found[0])
    self.assertIn(wanted, found[0])

  def test_a_boolean_takes_no_second_word(self):
    found = self.problems(
      f'--config={QUICKSTART}', '--workdir=x', '--async_mode', 'false'
    )
    self.assertTrue(found[0].startswith('false: '), found)

  def test_a_setting_without_a_file(self):
    (found,) = self.problems('--config.seed=1', '--workdir=x')[:1]
    self.assertIn('--config=FILE', found)

  def test_missing_flags(self):
    values = parsed()
    with self.assertRaises(errors.UserError) as caught:
      parser.new_run(values, values.workdir)
    self.assertEqual(
      [problem.where for problem in caught.exception.problems],
      ['--config', '--workdir'],
    )

  def test_the_workdir_and_the_configuration_are_told_together(self):
    file = self.create_tempfile('file').full_path
    values = parsed(
      f'--config={QUICKSTART}', '--config.steps=0', '--config.sync.quorum=9'
    )
    with self.assertRaises(errors.UserError) as caught:
      parser.new_run(values, pathlib.Path(file))
    self.assertEqual(
      [problem.where for problem in caught.exception.problems],
      ['steps', 'sync.quorum', f'--workdir={file}'],
    )

  @parameterized.parameters(
    ('def get_config(:\n', 'SyntaxError at line 1'),
    ('import nothing_like_it\n', 'ModuleNotFoundError at line 1'),
    ('\nx = 1 / 0\n', 'ZeroDivisionError at line 2'),
    ('def get_config():\n  return {}\n', 'returns dict'),
    ('def get_config():\n  pass\n', 'returns NoneType'),
    ('x = 1\n', 'no get_config()'),
    (
      FILE_HEAD + '  c.sync.period = "long"\n  return c\n',
      'TypeError at line 4',
    ),
  )
  def test_files_that_do_not_load(self, text, wanted):
    file = self.config_file(text)
    found = self.problems(f'--config={file}', '--workdir=x')
    self.assertLen(found, 1 if 'None' in wanted else len(found))
    self.assertTrue(found[0].startswith(f'--config={file}: '), found)
    self.assertIn(wanted, found[0])

  def test_no_file(self):
    folder = self.create_tempdir().full_path
    for path, wanted in (
      ('nothing.py', 'no such file'),
      (folder, 'a folder'),
      (str(ROOT / 'LICENSE'), 'not Python'),
    ):
      found = self.problems(f'--config={path}', '--workdir=x', '--wrokdir=y')
      self.assertLen(found, 2)
      self.assertIn(wanted, found[0])
      self.assertIn('did you mean --workdir?', found[1])

  def test_unknown_keys_of_a_file_are_told_at_once(self):
    file = self.config_file(
      FILE_HEAD + '  c.sync.priod = 3\n  c.prest = 3\n  return c\n'
    )
    values = parsed(f'--config={file}')
    with self.assertRaises(errors.UserError) as caught:
      parser.new_run(values, pathlib.Path('nowhere'))
    self.assertEqual(
      [p.fix for p in caught.exception.problems],
      ['did you mean preset?', 'did you mean sync.period?'],
    )


class FacadeTest(absltest.TestCase):
  def test_the_public_names(self):
    for name in diloco_jax.__all__:
      self.assertTrue(callable(getattr(diloco_jax, name)), name)
    with self.assertRaisesRegex(AttributeError, 'no attribute'):
      diloco_jax.nothing_like_it  # noqa: B018


class MainTest(absltest.TestCase):
  """From words to the launcher, which is replaced."""

  def run_main(self, *words, result):
    argv = ['diloco_jax', 'train', *words]
    with (
      mock.patch.object(launch, 'train', **result) as train,
      contextlib.redirect_stderr(io.StringIO()) as err,
    ):
      return main.main(argv), train, err.getvalue()

  def test_train(self):
    folder = self.create_tempdir().full_path
    code, train, _ = self.run_main(
      f'--config={QUICKSTART}',
      f'--workdir={folder}',
      '--config.islands=3',
      result={'return_value': 7},
    )
    self.assertEqual(code, 7)
    run, workdir = train.call_args.args
    self.assertEqual(run.islands, 3)
    self.assertEqual(run.sync.fragments, 12)
    self.assertEqual(workdir, pathlib.Path(folder))

  def test_island(self):
    words = [
      '--syncer',
      'a:1,b:2',
      '--token_file=t',
      '--config.data.batch=4',
    ]
    with mock.patch.object(launch, 'join', return_value=0) as join:
      self.assertEqual(main.main(['diloco_jax', 'island', *words]), 0)
    join.assert_called_once_with(
      'a:1,b:2', pathlib.Path('t'), invite='', index=-1, workdir=None,
      given=[('data.batch', '4')], rank=0, coordinator='', wait_s=math.inf,
    )  # fmt: skip

  def test_ctrl_c_is_130(self):
    code, _, _ = self.run_main(
      f'--config={QUICKSTART}',
      f'--workdir={self.create_tempdir().full_path}',
      result={'side_effect': KeyboardInterrupt},
    )
    self.assertEqual(code, 130)

  def test_a_mistake_found_late_is_2(self):
    problem = errors.Problem('mesh.fsdp', '3', '1 or 2 devices', '')
    code, _, err = self.run_main(
      f'--config={QUICKSTART}',
      f'--workdir={self.create_tempdir().full_path}',
      result={'side_effect': errors.UserError([problem])},
    )
    self.assertEqual((code, err), (2, f'{problem}\n'))


if __name__ == '__main__':
  absltest.main()
