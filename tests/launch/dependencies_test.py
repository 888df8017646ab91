"""Tests of the pinned versions and of the message for a broken JAX or Flax."""

import importlib.metadata
import os
import pathlib
import re
import runpy
import subprocess
import sys
from unittest import mock

from absl.testing import absltest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from diloco_jax.host import dependencies

ROOT = pathlib.Path(__file__).parents[2]


def pins(name):
  found = re.findall(r'^(\S+)==(\S+)$', (ROOT / name).read_text('utf-8'), re.M)
  return {canonicalize_name(package): version for package, version in found}


PINS = pins('constraints.txt')


def declared():
  """Returns the arguments of `setuptools.setup` in setup.py."""
  setuptools = mock.Mock()
  setuptools.command.build_py.build_py = object
  modules = {'setuptools': setuptools, 'setuptools.command': setuptools.command}
  with mock.patch.dict(sys.modules, modules):
    runpy.run_path(str(ROOT / 'setup.py'))
  return setuptools.setup.call_args.kwargs


COLAB = pins('constraints-colab.txt')


class PinsTest(absltest.TestCase):
  def test_colabs_versions_need_no_upgrade(self):
    setup = declared()
    texts = setup['install_requires'] + setup['extras_require']['colab']
    allowed = {x.name: x.specifier for x in map(Requirement, texts)}
    # Its kernel has imported the first three before the first cell.
    for name in 'psutil', 'numpy', 'matplotlib', 'jax', 'orbax-checkpoint':
      self.assertIn(COLAB[name], allowed[name], name)

  def test_the_pins_satisfy_setup_py(self):
    setup = declared()
    texts = list(setup['install_requires'])
    for extra in ('test', 'hf', 'ray', 'reference', 'docs'):
      texts += setup['extras_require'][extra]
    for needed in map(Requirement, texts):
      self.assertIn(PINS[canonicalize_name(needed.name)], needed.specifier)

  def test_both_ends_of_the_range_of_jax_are_tested(self):
    needed = map(Requirement, declared()['install_requires'])
    allowed = next(x for x in needed if x.name == 'jax').specifier
    for pinned, step in (COLAB, -1), (PINS, 1):
      major, minor, patch = Version(pinned['jax']).release[:3]
      self.assertIn(pinned['jax'], allowed)
      self.assertNotIn(f'{major}.{minor}.{patch + step}', allowed)

  def test_the_fix_installs_the_pinned_versions(self):
    self.assertEqual(
      dependencies.TESTED, {name: PINS[name] for name in dependencies.TESTED}
    )

  def test_the_readme_installs_the_pinned_versions(self):
    readme = (ROOT / 'README.md').read_text('utf-8')
    commands = re.findall(r'^python3 -m venv .*$', readme, re.M)
    self.assertNotEmpty(commands)
    for command in commands:
      self.assertIn('--constraint constraints.txt', command)


class BrokenImportTest(absltest.TestCase):
  def python(self, *words):
    """Runs Python with a JAX that fails on import."""
    site = self.create_tempdir()
    site.create_file('jax/__init__.py', 'raise ImportError("no _registry")')
    site.create_file('jax-9.9.dist-info/METADATA', 'Name: jax\nVersion: 9.9')
    return subprocess.run(
      [sys.executable, *words],
      cwd=ROOT,
      env={**os.environ, 'PYTHONPATH': site.full_path},
      capture_output=True,
      text=True,
      check=False,
    )

  def assert_explains(self, line):
    self.assertRegex(line, r'jax 9\.9, .*no _registry.* -m pip install jax==')

  def test_the_command_line_prints_one_line(self):
    workdir = pathlib.Path(self.create_tempdir().full_path) / 'run'
    done = self.python(
      '-m', 'diloco_jax', 'train', '--config=experiments/configs/tiny.py',
      f'--workdir={workdir}',
    )  # fmt: skip
    self.assertEqual(done.returncode, 2, done.stderr)
    (line,) = done.stderr.splitlines()
    self.assert_explains(line)
    self.assertFalse(workdir.exists())

  def test_the_library_raises_a_user_error(self):
    for name in ('run', 'connect', 'load'):
      done = self.python('-c', f'from diloco_jax import {name}')
      line = done.stderr.splitlines()[-1]
      self.assertStartsWith(line, 'diloco_jax.errors.UserError')
      self.assert_explains(line)

  def test_help_needs_no_jax(self):
    self.assertEqual(self.python('-m', 'diloco_jax', '--help').returncode, 0)

  def test_other_errors_pass_through(self):
    with (
      mock.patch.object(importlib.metadata, 'version', return_value='9.9'),
      self.assertRaises(ModuleNotFoundError),
      dependencies.explained(),
    ):
      importlib.import_module('no_such_module')


if __name__ == '__main__':
  absltest.main()
