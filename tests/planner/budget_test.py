"""`plan` fits a run to a link and a budget, and a small model stands in for it."""

import json
import math
import pathlib
import shlex

import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax import main
from diloco_jax.config import pretraining
from diloco_jax.config.builtin import pretrain
from diloco_jax.config.builtin import pretrain_1b
from diloco_jax.errors import UserError
from diloco_jax.planner import budget
from diloco_jax.planner import estimate
from diloco_jax.planner import fitting
from diloco_jax.planner import gpu_compiler
from diloco_jax.runs import assembly
from diloco_jax.sweeps import design
from experiments.benchmarks.gpu import models
from experiments.benchmarks.gpu import rows
from tests.comparisons import regression

TOY = '--config=pretrain:toy', '--config.model.depth=1'
MEASURED = pathlib.Path(models.__file__).parents[1] / 'planned_run.json'


@pytest.fixture
def plan(capfd, monkeypatch):
  monkeypatch.setattr(gpu_compiler, 'is_installed', lambda: False)

  def call(*words):
    code = main.main(['', 'plan', *words])
    out, err = capfd.readouterr()
    return err if code == 2 else json.loads(out) if '--json' in words else out

  return call


@pytest.mark.parametrize('size', pretraining.SHAPES)
def test_each_size_keeps_its_tokens_on_any_islands(size):
  config = pretrain.get_config(size)
  run = config_lib.resolve(config)
  shapes = assembly.param_shapes(assembly.make_task(run), 0)
  parameters = sum(assembly.layout(run, shapes).partition.sizes)
  named = float(size[:-1]) * {'m': 1e6, 'b': 1e9}[size[-1]]
  assert parameters == pytest.approx(named, rel=0.06)
  for config.islands in (1, 3, 4, 16):
    run = config_lib.resolve(config)
    tokens = run.islands * run.steps * run.data.batch * run.data.sequence
    assert tokens / parameters == pytest.approx(20, rel=0.01)


def test_the_rules_give_the_values_of_pretrain_1b():
  ruled, own = pretrain.get_config('1b'), pretrain_1b.get_config()
  assert ruled.data.batch == own.data.batch
  assert ruled.inner.muon_lr == own.inner.muon_lr
  assert ruled.steps == pytest.approx(own.steps, rel=0.02)
  assert ruled.inner.warmup_steps == pytest.approx(own.inner.warmup_steps, 0.1)


@pytest.mark.parametrize(
  ('flag', 'cause'),
  [
    ('--config=pretrain:7b', 'none of 20m, 60m'),
    ('--price=-1', '--price'),
    ('--price=nan', '--price'),
    ('--hours=0', '--hours'),
    ('--link_mbps=inf', '--link_mbps'),
    ('--link_mbps=fast', '--link_mbps'),
    ('--topology=rtx9999:1', 'l40s:1'),
    ('--topology=0gb-1tflops:1', '48gb-362tflops:1'),
    ('--hours=1', 'add --topology'),
  ],
)
def test_bad_questions_name_their_cause(plan, flag, cause):
  assert cause in plan(*TOY, flag)


@pytest.mark.integration
def test_the_printed_command_runs_the_planned_run(plan, monkeypatch):
  flags = '--topology=24gb-1tflops:1', '--link_mbps=4', '--config.steps=9600'
  found = plan(*TOY, *flags, '--json')
  assert (
    found['advised_bits_per_s']['island']
    <= 4e6
    < (
      found['advised_bits_per_s']['island']
      * found['period']
      / (found['period'] - 8)
    )
  )
  assert found['totals']['seconds'] == pytest.approx(
    found['steps'] * found['step_s'], rel=0.25
  )
  served = []
  monkeypatch.setattr(launch, 'serve', lambda run, *_, **__: served.append(run))
  main.main(shlex.split(found['command']))
  (run,) = served
  assert (run.sync.period, run.steps) == (found['period'], found['steps'])
  text = plan(*TOY, *flags, '--price=3600', '--config.sync.period=8')
  assert 'TOO MUCH for your link' in text and 'an assumed 40%' in text
  assert 'which cost' in text
  short = plan(*TOY, *flags, '--config.steps=1280', '--link_mbps=0.1', '--json')
  assert (short['period'], short['command']) == (1280 // 20, None)


@pytest.mark.integration
def test_hours_choose_the_size_and_a_small_gpu_gets_microbatches(plan):
  text = plan('--config=pretrain', '--topology=1gb-100tflops:1', '--hours=0.3')
  assert 'the largest size that finishes is 20m' in text
  assert '--config=pretrain:20m --config.inner.accumulate=' in text


@pytest.mark.integration
@pytest.mark.parametrize('job', ['178m-muon', '1b-adamw'])
def test_the_measured_speed_is_that_of_the_rows(job):
  size, optimizer = job.split('-')
  settings = {'inner.optimizer': optimizer, 'mesh.topology': 'h200:1'}
  run = config_lib.resolve(models.MODELS[size].config(settings))
  found = estimate.traced_plan(run)
  (row,) = (x for x in rows.read(rows.RECORDED) if x['job'] == f'step-{job}')
  assert 'measured' in found.speed_source
  assert found.step_tokens / found.step_s == pytest.approx(
    row['tokens_per_s'], 0.15
  )


@pytest.mark.integration
def test_epochs_are_counted_in_a_token_folder_and_never_guessed(plan, tmp_path):
  text, tokens = tmp_path / 'text.txt', tmp_path / 'tokens'
  text.write_text(''.join(f'{k} and {k} make {2 * k}\n' for k in range(9000)))
  raw = f'--config.data.path={text}'
  assert not main.main(['', 'tokenize', *TOY, raw, f'--out={tokens}'])
  flags = *TOY, '--topology=h100:1', '--config.data.epochs=2'
  assert 'output of `tokenize`' in plan(*flags, raw)
  assert plan(*flags, raw, '--json')['totals'] is None
  assert 'size is unknown' in plan(*flags, raw, '--hours=1')
  elsewhere = '--config.launch.unequal=1.data.path=/on/another/machine'
  assert 'the syncer needs' in plan(
    *flags, f'--config.data.path={tokens}', elsewhere
  )
  found = plan(*flags, f'--config.data.path={tokens}', '--json')
  trained = found['steps'] * found['islands'] * found['step_tokens']
  assert trained == pytest.approx(2 * text.stat().st_size, rel=0.1)
  assert found['totals']['seconds'] == pytest.approx(
    found['steps'] * found['step_s']
  )


def test_the_recorded_predictions_are_within_a_tenth():
  fitting, too_slow = json.loads(MEASURED.read_text())
  assert fitting['plan'] == pytest.approx(fitting['real'], rel=0.1)
  for row in fitting, too_slow:
    assert row['stand_in']['period_steps'] == pytest.approx(
      row['real']['period_steps'], rel=0.1
    )


@pytest.mark.integration
@pytest.mark.parametrize('preset', ['diloco', 'data_parallel'])
def test_a_stand_in_takes_as_long_as_the_other_models_messages(preset):
  original = pretrain.get_config('toy')
  original.islands, original.mesh.topology = 2, '1gb-1tflops:1'
  planned = estimate.traced_plan(config_lib.resolve(original))
  settings = {'islands': 2, 'steps': 16, 'preset': preset}
  settings |= {'launch.stand_in_for': 'pretrain:toy@1gb-1tflops:1'}
  settings |= {'launch.bandwidth_mbps': 1.0}
  if preset == 'diloco':
    settings |= {'sync.period': 4}
  summary = diloco_jax.run(
    regression.Task(), regression.config_of(settings), 'virtual'
  ).summary
  message_s = 32 * planned.parameters / 1e6
  # The last exchange follows the last step.
  messages = 16 if preset == 'data_parallel' else 2 * 3
  assert summary['train_s'] == pytest.approx(
    16 * planned.step_s + messages * message_s, rel=0.02
  )


@pytest.mark.integration
@pytest.mark.parametrize('merges_s', [0.4, 5.0])
def test_plan_and_a_stand_in_lengthen_steps_alike(merges_s):
  """At full speed a step takes 6 ms, and a period 0.14 s."""
  shared = {'islands': 2, 'steps': 1920, 'sync.period': 24, 'sync.fragments': 2}
  shared |= {'sync.upload': 'f32', 'sync.download': 'f32'}
  original = pretrain.get_config('toy')
  original.update_from_flattened_dict(
    shared | {'mesh.topology': '1gb-1tflops:1'}
  )
  run = config_lib.resolve(original)
  planned = estimate.traced_plan(run)
  mbps = 8 * planned.upload / merges_s / 1e6
  totals = budget.totals(run, planned, budget.link_of(run, mbps))
  assert totals.step_s > 2 * planned.step_s
  settings = shared | {'launch.bandwidth_mbps': mbps}
  settings |= {'launch.stand_in_for': 'pretrain:toy@1gb-1tflops:1'}
  summary = diloco_jax.run(
    regression.Task(), regression.config_of(settings), 'virtual'
  ).summary
  # The plan assumes that merges are late at all times, and never more so.
  assert summary['train_s'] == pytest.approx(totals.seconds, rel=0.25)


@pytest.mark.integration
def test_a_budget_gets_a_short_answer(plan):
  flags = *TOY, '--topology=48gb-362tflops:1'
  brief = plan(*flags, '--price=2')
  assert len(brief.splitlines()) < 16 < len(plan(*flags).splitlines())
  assert 'which cost' in brief and 'fit into' in brief
  assert 'of 44.000 GiB' in plan(*flags)


def test_a_sweep_keeps_stragglers_and_a_stand_ins_speed():
  base = config_lib.default_config()
  base.launch.unequal = '1.launch.step_floor_ms=200,2.launch.speed=0.5'
  run = design.of_arm(base, 'arm', [{'data.batch': 4 * base.data.batch}], 0)
  assert (
    run.config.launch.unequal
    == '1.launch.step_floor_ms=800.0,2.launch.speed=0.5'
  )
  base.launch.unequal, base.launch.stand_in_for = '', 'pretrain:toy@h100:1'
  runs = [design.of_arm(base, 'arm', [{'islands': x}], 0) for x in (1, 16)]
  (step_ms,) = {x.config.launch.step_floor_ms for x in runs}
  assert step_ms > 0


def test_a_stand_in_needs_a_step_time():
  config = regression.config_of({'launch.stand_in_for': 'pretrain:toy'})
  with pytest.raises(UserError, match='write pretrain:toy@h100:1'):
    diloco_jax.run(regression.Task(), config, 'virtual')


@pytest.mark.parametrize(
  ('layers', 'step_ms'),
  [
    ([{'data.batch': 16}], 4000),
    ([{'data.sequence': 32}], 250),
    ([{'data.batch': 16, 'launch.step_floor_ms': 100.0}], 100),
    ([{'launch.step_floor_ms': 100.0}, {'data.batch': 16}], 400),
    ([{'data.batch': 2}, {'launch.step_floor_ms': 100.0}], 50),
    ([{'inner.lr': 0.1}], 0),
  ],
)
def test_a_step_is_proportional_to_its_tokens(layers, step_ms):
  base = config_lib.default_config()
  base.data.batch = 4
  run = design.of_arm(base, 'arm', layers, 0)
  assert math.isclose(run.config.launch.step_floor_ms, step_ms)


def test_a_given_batch_keeps_the_number_of_microbatches():
  config = config_lib.default_config()
  config.mesh.topology, config.mesh.fsdp, config.data.batch = 'h100:4', 4, 8
  run = config_lib.resolve(config)
  found = [
    fitting.adjustments(run, 2, 1, given, keeps_batch=True)
    for given in ((), ['data.batch'])
  ]
  assert [x.get('inner.accumulate', 1) for x in found] == [2, 1]
