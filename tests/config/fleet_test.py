"""The verb `goodput`: its configuration, its mistakes, what it writes."""

import contextlib
import csv
import importlib.util
import io
import pathlib

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax import errors
from diloco_jax.cli import dispatch
from diloco_jax.cli import usage
from diloco_jax.config import fleet
from diloco_jax.planner.fleet import command
from diloco_jax.planner.fleet import settings

ROOT = pathlib.Path(__file__).resolve().parents[2]
CONFIG = ROOT / 'experiments' / 'fleet' / 'config.py'
QUICKSTART = ROOT / 'experiments' / 'configs' / 'quickstart.py'
# A fleet that takes no time.
SMALL = (
  '--config.fleet.chips=6000', '--config.fleet.islands=4', '--config.horizon_days=0.5',
  '--config.seeds=2',
)  # fmt: skip


class MistakesTest(parameterized.TestCase):
  @parameterized.parameters(
    ('--config.fleet.chip_mtbi_s=-1', 'fleet.chip_mtbi_s: got -1'),
    ('--config.link.gbit_s=-1', 'link.gbit_s: got -1'),
    ('--config.fleet.chips=4', 'at most one for each of the 4 chips'),
    ('--config.method.quorum=9', '0 (all) to fleet.islands = 8'),
    ('--config.method.fragments=7', 'a divisor of method.period = 24'),
    ('--config.method.name=dilocoo', 'one of data_parallel'),
    ('--config.method.codec=int3', 'one of f32'),
    ('--config.fleet.chips=many', 'expected int'),
    ('--config.fleet.speeds=1,fast', 'numbers'),
    ('--config.search.islands=', '--NAME=VALUE'),
    ('--config.fleet.chip=4', 'did you mean fleet.chips?'),
    ('--chips=4', 'an unknown flag'),
    ('--config=/no/such.py', 'no such file'),
    (f'--config={QUICKSTART}', 'a configuration of `train`'),
    (f'--workdir={CONFIG}', 'got a file'),
  )
  def test_a_mistake_is_one_line(self, word, wanted):
    with self.assertRaises(errors.UserError) as caught:
      dispatch.run('goodput', [word])
    self.assertLen(caught.exception.problems, 1)
    self.assertIn(wanted, str(caught.exception))

  def test_what_a_method_does_not_have(self):
    for name, count in (('data_parallel', 2), ('diloco', 1)):
      with self.assertRaises(errors.UserError) as caught:
        dispatch.run('goodput',
          [
            f'--config.method.name={name}', '--config.method.quorum=2',
            '--config.method.period=10',
          ]
        )  # fmt: skip
      self.assertLen(caught.exception.problems, count)

  def test_nothing_to_choose(self):
    words = ['--config.method.name=data_parallel', '--optimize']
    with self.assertRaises(errors.UserError):
      dispatch.run('goodput', words)


class ResolveTest(absltest.TestCase):
  def test_what_is_left_is_as_in_the_paper(self):
    config = fleet.default_config()
    for name, paper in settings.PAPERS.items():
      config.method.name = name
      self.assertEqual(fleet.resolve(config).method, paper)

  def test_fragments_follow_the_period(self):
    given = [('method.period', '36')]
    request = fleet.resolve(fleet.default_config(), given)
    self.assertEqual(request.method.fragments, 12)

  def test_the_help_names_settings_and_their_defaults(self):
    known = fleet.template()
    found = 0
    for line in usage.text('goodput', full=True).splitlines():
      name, equals, rest = line.strip().partition('=')
      if equals and name in known:
        kind, default = known[name]
        text = rest.split()[0]
        self.assertEqual(fleet.parse(text, kind, default), default)
        found += 1
    self.assertGreater(found, 8)

  def test_the_file_of_the_experiments(self):
    spec = importlib.util.spec_from_file_location('fleet_config', CONFIG)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    request = fleet.resolve(module.get_config())
    self.assertEqual(request.fleet.chips, 1_200_000)


class VerbTest(absltest.TestCase):
  def run_verb(self, *words):
    out = io.StringIO()
    folder = pathlib.Path(self.create_tempdir().full_path)
    with contextlib.redirect_stdout(out):
      code = dispatch.run('goodput', [*SMALL, f'--workdir={folder}', *words])
    return code, out.getvalue(), folder

  def test_all_methods(self):
    code, out, folder = self.run_verb('--config.extra.share=1.0')
    self.assertEqual(code, 0)
    self.assertIn('decoupled_diloco 0.75', out)  # 1/2 + 1/2 · 1/2
    for name in settings.METHODS:
      self.assertIn(name, out)
    with (folder / 'goodput.csv').open(encoding='utf-8', newline='') as lines:
      rows = list(csv.DictReader(lines))
    self.assertEqual({row['seed'] for row in rows}, {'0', '1'})
    self.assertEqual({row['method'] for row in rows}, set(settings.METHODS))
    keys = [(x['method'], x['islands'], x['chips'], x['seed']) for x in rows]
    self.assertLen(set(keys), len(keys))
    for name in ('goodput', 'bandwidth', 'islands'):
      self.assertTrue((folder / f'{name}.png').is_file())

  def test_the_cheapest(self):
    code, out, folder = self.run_verb('--optimize')
    self.assertEqual(code, 0)
    self.assertIn('take ', out)
    self.assertTrue((folder / 'choices.csv').is_file())

  def test_nothing_does_it(self):
    words = ('--optimize', '--config.search.gbit_s=0.001')
    code, out, _ = self.run_verb(*words)
    self.assertEqual(code, command.NOT_REACHED)
    self.assertIn('no setting does it', out)


if __name__ == '__main__':
  absltest.main()
