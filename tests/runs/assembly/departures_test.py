"""A run says once where it departs from a configured value."""

import jax
import pytest

from diloco_jax.chaos import plan
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config import unused
from diloco_jax.protocol import settings
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import departures
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.telemetry import logs
from tests.runs.assembly.unused_settings_test import resolved

SHAPES = {'w': jax.ShapeDtypeStruct((2,), 'float32')}


@pytest.mark.parametrize(
  ('given', 'text'),
  [
    ({'sync.overlap': 3, 'sync.adaptive_overlap': True}, 'sync.overlap has no'),
    ({'sync.overlap': 0}, 'sync.overlap=0 acts as 1'),
    ({'preset': 'diloco', 'sync.quorum': 2}, 'sync.quorum has no effect'),
    ({'preset': 'diloco', 'sync.grace_steps_max': 2.0}, 'max has no effect'),
    ({'sync.grace_steps_min': 3.0, 'sync.grace_steps_max': 2.0}, 'is lowered'),
  ],
)
def test_a_value_that_the_protocol_replaces(given, text):
  (line,) = unused.warnings(resolved(given))
  assert text in line


def test_a_value_that_the_preset_replaces(capsys):
  resolved({'preset': 'data_parallel', 'sync.period': 7})
  assert capsys.readouterr().err.count('sync.period has no effect') == 1


def test_lowered_fragments_and_stored_defaults(tmp_path, capsys):
  def told(asked):
    planned = assembly.layout(resume.resumed(asked, tmp_path), SHAPES)
    departures.tell_at_start(asked, planned)
    serialization.save(planned.run, tmp_path)
    return capsys.readouterr().err.splitlines()

  (line,) = told(resolved({'preset': 'streaming_diloco', 'sync.split': False}))
  assert line.startswith('sync.fragments lowered from 8 to 1')
  RunDir(tmp_path).config.unlink()
  assert not told(resolved({'preset': 'diloco'}))
  (line,) = told(resolved({'preset': 'diloco', 'steps': 20_000}))
  assert line.endswith('sync.period=30 instead of 500')
  (line,) = told(resolved({'preset': 'diloco', 'islands': 2}))
  assert 'keeps its 4 data shards' in line


@pytest.mark.parametrize(
  ('effective_h', 'tape', 'count'),
  [
    (26.0, '', 0),
    (40.0, '', 1),
    (40.0, '{"t_s":1,"kind":"pace_warning"}\n', 0),
  ],
)
def test_an_effective_h_above_the_period(
  tmp_path, capsys, effective_h, tape, count
):
  serialization.save(resolved({'sync.period': 24}), tmp_path)
  RunDir(tmp_path).tapes.mkdir()
  RunDir(tmp_path).syncer_tape.write_text(tape)
  departures.warn_of_period(tmp_path, {'effective_h': effective_h})
  assert capsys.readouterr().err.count('instead of every sync.period') == count


@pytest.mark.parametrize('crashes', [0, 1])
def test_a_merge_below_the_quorum(capsys, crashes):
  run = settings.Settings(
    islands=3, sizes=(4,), fingerprint='f', config_hash='c', period=4,
    overlap=1, steps=60, quorum=3,
  )  # fmt: skip
  crash = plan.Fault(10.0, plan.CRASH_ISLAND, 0, how='never')
  world = World(Scenario(0, run, faults=(crash,) * crashes))
  world.run_to_end()
  for line in world.tape.lines:
    logs.decide_warnings(line)
  assert capsys.readouterr().err.count('instead of sync.quorum=3') == crashes
