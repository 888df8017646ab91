"""Configures and trains one row of the study, with the command `train`."""

from collections.abc import Mapping
import dataclasses
import gc
from importlib import metadata
import json
import pathlib
import platform
import shutil

from absl import flags
import jax

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main as main_lib
from diloco_jax.cli import parser
from diloco_jax.cli.subcommands import evaluate
from diloco_jax.config import method
from diloco_jax.config import presets
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import report
from diloco_jax.runtimes.one_program import planning
from diloco_jax.telemetry.analysis import reader
from experiments.configs import published_178m

Settings = dict[str, str]  # The values of flags, by dotted path.
TARGETS = {'data_parallel': 2.881, 'diloco': 2.950, 'isoloco': 2.889}
DECOUPLED = 'decoupled_diloco', 'decoupled_muloco'
STRAGGLER_SPEED = 0.5
# These change at most the rounding, so they may differ between calls.
NEUTRAL = (
  'checkpoint.', 'inner.accumulate', 'mesh.', 'metrics.tensorboard',
  'model.attention', 'model.loss_chunk', 'model.remat',
)  # fmt: skip
# The study decides these.
RESERVED = (
  'data.path', 'launch.', 'mesh.processes', 'mesh.topology', 'method', 'preset',
  'task',
)  # fmt: skip
_LIBRARIES = 'jax', 'jaxlib', 'flax', 'optax', 'numpy'


@dataclasses.dataclass
class Row:
  """A run, with the settings that the study chooses and those of the user."""

  name: str
  folder: pathlib.Path
  chosen: Settings
  given: Settings

  def words(self) -> list[str]:
    base = self.name if self.name in TARGETS else 'diloco'
    settings = self.chosen | self.given
    return [
      f'--config={published_178m.__file__}:{base}',
      *(f'--config.{k}={x}' for k, x in settings.items()),
    ]

  def resolve(self) -> config_lib.RunConfig:
    values = flags.FlagValues()
    parser.parse(['', 'plan', *self.words()], values)
    return config_lib.resolve(values.config, flags=parser.settings(values))

  def summary(self) -> reader.Row:
    path = RunDir(self.folder).summary
    return json.loads(path.read_text()) if path.exists() else {}

  @property
  def is_finished(self) -> bool:
    return self.summary().get('status') == report.OK

  def held_out_loss(self) -> float:
    """Evaluates a finished row's model, if its own evaluation has failed."""
    path = self.folder / 'held_out_loss.txt'
    if (loss := self.summary()['eval_loss']) is not None:
      return float(loss)
    if not path.exists():
      print(f'Evaluating {self.name} again.', flush=True)
      disk.write_atomic(path, repr(evaluate.evaluate(self.folder)['loss']))
    return float(path.read_text())

  @property
  def _log(self) -> pathlib.Path:
    return self.folder.with_suffix('.json')

  def starts(self) -> list[dict[str, Settings]]:
    """Returns the settings, data and machine of each call that has trained it."""
    return json.loads(self._log.read_text()) if self._log.exists() else []

  def check_same(self, sha256: Mapping[str, str]) -> None:
    """Raises UserError if the folder holds another experiment."""
    if not self.folder.exists():
      return

    def identity(settings: Settings, tokens: Mapping[str, str]) -> Settings:
      both = {**settings, **tokens}
      return {k: x for k, x in both.items() if not k.startswith(NEUTRAL)}

    here, there = identity(self.chosen | self.given, sha256), {}
    for start in self.starts():
      there = identity(start['settings'], start['tokens'])
    changed = [
      f'{k} ({there.get(k)} there, {here.get(k)} here)'
      for k in here | there
      if here.get(k) != there.get(k)
    ]
    if changed:
      got = f'a run with another {", ".join(changed)}'
      fix = 'restore the flags, or use another --workdir with the same --tokens'
      raise UserError([Problem(str(self.folder), got, '', fix)])

  def fit(self) -> planning.Plan:
    """Doubles `inner.accumulate` until a step fits, unless the user has set it."""
    while True:
      run = self.resolve()
      plan = planning.make(run)
      if plan.fits:
        return plan
      more = 2 * run.inner.accumulate
      parts = plan.mesh['data'] * plan.mesh['fsdp']
      if 'inner.accumulate' in self.given or run.island_batch % (more * parts):
        got = "a step that does not fit into the devices' memory"
        raise UserError([Problem(self.name, got, '', plan.advice)])
      self.chosen['inner.accumulate'] = str(more)

  def train(self, tokens: pathlib.Path, sha256: Mapping[str, str]) -> int:
    """Trains or resumes, and returns the exit code."""
    start = {
      'settings': self.chosen | self.given,
      'tokens': dict(sha256),
      'machine': _machine(),
    }
    earlier = self.starts() if self.folder.exists() else []
    disk.write_atomic(self._log, json.dumps([*earlier, start], indent=2))
    places = f'--workdir={self.folder}', f'--config.data.path={tokens}'
    code = main_lib.main(['', 'train', *self.words(), *places])
    jax.clear_caches()  # The next row needs the devices' memory.
    gc.collect()
    return code

  def delete_checkpoints(self) -> None:
    shutil.rmtree(RunDir(self.folder).checkpoints, ignore_errors=True)


def _machine() -> Settings:
  device = jax.devices()[0]
  return {
    'devices': f'{jax.device_count()} × {device.device_kind}',
    'backend': ' '.join(device.client.platform_version.split()),
    'system': platform.platform(),
    'python': platform.python_version(),
    'diloco_jax': diloco_jax.__version__,
    **{x: metadata.version(x) for x in _LIBRARIES},
  }


def make(
  workdir: pathlib.Path, given: Settings, *, repeats: bool, decoupled: bool
) -> list[Row]:
  """Returns the rows, each with those of the user's settings that it reads."""
  shared = {'mesh.topology': '', 'task_args.repeats': str(repeats)}

  def row(name: str, chosen: Settings, unread: set[str]) -> Row:
    read = {k: x for k, x in given.items() if k not in unread}
    return Row(name, workdir / name, shared | chosen, read)

  exchange = {k for k in given if k.startswith(('sync.', 'outer.'))}
  unread = {presets.DATA_PARALLEL: exchange}
  rows = [
    row(x, {'checkpoint.keep': '1'}, unread.get(x, set())) for x in TARGETS
  ]
  if not decoupled:
    return rows
  diloco = rows[1].resolve()
  virtual = {
    'launch.runtime': 'virtual',
    'launch.unequal': f'{diloco.islands - 1}.launch.speed={STRAGGLER_SPEED}',
    'mesh.data': str(max(1, jax.device_count() // diloco.islands)),
    'inner.total_steps': str(diloco.steps),
  }
  rates = {
    'method_args.lr': str(diloco.inner.lr),
    'method_args.outer_lr': str(diloco.outer.lr),
    'method_args.outer_momentum': str(diloco.outer.momentum),
  }
  return rows + [
    row(name, virtual | {'method': name} | own, method.OWNED | virtual.keys())
    for name, own in zip(DECOUPLED, (rates, {}), strict=True)
  ]
