"""The default learning rates fit the model and its start, and chosen ones stay."""

import dataclasses
import functools
import json
import pickle

import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import methods
from diloco_jax.config import conversion
from diloco_jax.config import method as method_lib
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config import shipped
from diloco_jax.config.builtin import pretrain_tiny
from diloco_jax.config.builtin import quickstart
from diloco_jax.data import provenance
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.directory import changes
from diloco_jax.runs.directory import task_object
from tests.comparisons import regression

WIDE = {'model.width': 384, 'model.heads': 6}
PUBLISHED = {'model.width': 1024, 'data.batch': 32, 'data.sequence': 2048}


def resolved(settings, make=config_lib.default_config, workdir=None):
  config = make()
  config.update_from_flattened_dict(settings)
  return config_lib.resolve(config, workdir=workdir)


def rate(run):
  return run.method_args['lr'] if run.method else run.inner.lr


@pytest.fixture
def pretrained(tmp_path):
  """The settings that start from a model of SmolLM2's width."""
  (folder := tmp_path / 'model').mkdir()
  model = {
    'model_type': 'llama', 'hidden_size': 576, 'intermediate_size': 1536,
    'num_hidden_layers': 2, 'num_attention_heads': 9, 'vocab_size': 256,
  }  # fmt: skip
  (folder / 'config.json').write_text(json.dumps(model))
  return {'init_from': str(folder)}


@pytest.mark.parametrize(
  ('method', 'small', 'published'),
  [
    ('', 0.006, 0.0014),
    ('decoupled_diloco', 0.01, 0.0014),
    ('parallel_adamw', 0.02, 0.002),
  ],
)
def test_a_wide_transformer_has_a_lower_rate(method, small, published):
  assert rate(resolved({'method': method})) == small
  assert rate(resolved({'method': method} | WIDE)) == 0.001
  found = rate(resolved({'method': method} | PUBLISHED))
  assert 1 / 1.5 < found / published < 1.5


def test_muon_and_own_tasks_keep_their_rates():
  run = resolved({'inner.optimizer': 'muon'} | WIDE)
  assert (run.inner.muon_lr, run.inner.lr) == (0.02, 0.006)
  config = config_lib.default_config()
  config.update_from_flattened_dict(WIDE)
  for task in regression.Task(), lambda _: regression.Task():
    assert user_objects.resolve(task, config, {}, None)[1].inner.lr == 0.006


@pytest.mark.parametrize('method', ['', 'diloco'])
@pytest.mark.parametrize(('rank', 'expected'), [(0, 1e-4), (8, 1e-3)])
def test_a_pretrained_model_is_fine_tuned(pretrained, method, rank, expected):
  run = resolved(pretrained | {'method': method, 'lora.rank': rank})
  assert rate(run) == expected and 'fine-tuning' in run.inner.lr_reason


def test_muon_is_fine_tuned_too(pretrained):
  inner = resolved(pretrained | {'inner.optimizer': 'muon'}).inner
  args = resolved(pretrained | {'method': 'muloco'}).method_args
  assert (inner.muon_lr, inner.lr) == (args['lr'], args['adam_lr'])
  assert (inner.muon_lr, inner.lr) == (0.00048, 0.0001)
  args = resolved(pretrained | {'method': 'decoupled_muloco'}).method_args
  assert args['lr_scale'] < 0.01


def test_fedadam_and_splus_are_fine_tuned_too(pretrained):
  for start, expected in ({}, (0.01, 0.075)), (pretrained, (0.001, 0.012)):
    fedadam = resolved(start | {'method': 'fedadam'})
    splus = resolved(start | {'method': 'splus'})
    assert (fedadam.method_args['outer_lr'], rate(splus)) == expected


@pytest.mark.parametrize('module', [quickstart, pretrain_tiny])
def test_a_shipped_rate_yields_unless_it_is_assigned(pretrained, module):
  config = module.get_config()
  config.update_from_flattened_dict(pretrained)
  copy = pickle.loads(pickle.dumps(shipped.without_formulas(config)))
  assert {config_lib.resolve(x).inner.lr for x in (config, copy)} == {1e-4}
  config.inner.lr = own = config.inner.lr
  assert config_lib.resolve(config).inner.lr == own


def test_a_chosen_rate_stays_and_is_recorded(pretrained):
  run = resolved(pretrained | {'inner.lr': 0.006})
  assert (rate(run), run.inner.lr_reason) == (0.006, 'chosen')
  assert 'inner.lr' in run.given
  bound = method_lib.named(
    functools.partial(methods.METHODS['diloco'], lr=0.01)
  )
  for own in (
    {'method': bound},
    {'method': 'diloco', 'method_args': {'lr': 0.01}},
  ):
    run = resolved(pretrained | own)
    assert rate(run) == 0.01 and 'method_args.lr' in run.given
    assert serialization.from_json(serialization.to_json(run)) == run


@pytest.mark.parametrize('before', ['', 'diloco'])
def test_a_run_passes_its_rate_on(tmp_path, before):
  own = {'method_args': {'lr': 0.03}} if before else {'inner.lr': 0.03}
  serialization.save(resolved({'method': before} | own), tmp_path)
  assert rate(resolved({'method': before}, workdir=tmp_path)) == 0.03
  for start in 'init_from', 'branch_from':
    for method in '', 'fedbuff':
      assert rate(resolved({start: str(tmp_path), 'method': method})) == 0.03


def test_a_resolved_config_can_be_edited_again():
  run = resolved({'method': 'diloco'} | WIDE)
  assert rate(config_lib.resolve(conversion.editable(run))) == rate(run)
  large = {'model.width': 96, 'data.batch': 64, 'data.sequence': 128}
  run = resolved(large, quickstart.get_config)
  assert rate(config_lib.resolve(conversion.editable(run))) == 0.0084


def test_a_rate_that_is_replaced_in_a_resolved_config_is_chosen():
  run, stored = resolved(WIDE), resolved({})
  assert rate(resume.continued(run, stored)) == rate(stored)
  run = dataclasses.replace(run, inner=dataclasses.replace(run.inner, lr=0.3))
  assert run.inner.lr_reason == 'chosen'
  assert rate(resume.continued(run, stored)) == 0.3
  assert rate(config_lib.resolve(conversion.editable(run))) == 0.3


def test_a_shipped_config_resumes_with_the_stored_rate(tmp_path):
  make = quickstart.get_config
  serialization.save(resolved({'inner.lr': 0.001}, make), tmp_path)
  assert rate(resolved({}, make, tmp_path)) == 0.001


@pytest.mark.parametrize('is_published', [False, True])
def test_the_first_model_of_a_chain_decides(tmp_path, pretrained, is_published):
  start = pretrained if is_published else {}
  for name in 'first', 'second':
    (folder := tmp_path / name).mkdir()
    serialization.save(resolved(start), folder)
    start = {'init_from': str(folder)}
  found = resolved(start | {'inner.optimizer': 'muon'}).inner.muon_lr
  assert found == (0.00048 if is_published else 0.02)


def store(run, folder, status='ok'):
  """Writes what the rules read of a run that has ended with a status."""
  serialization.save(run, folder)
  RunDir(folder).provenance.mkdir()
  RunDir(folder).summary.write_text(json.dumps({'status': status}))
  return str(folder)


SMOLLM2 = {'model.width': 576, 'model.heads': 9}


@pytest.mark.parametrize(
  'settings',
  [
    {},
    {'lora.rank': 8},
    {'inner.optimizer': 'muon'},
    {'method': 'diloco'},
    {'method': 'muloco'},
    {'method': 'decoupled_muloco'},
    {'method': 'fedadam'},
  ],
)
@pytest.mark.parametrize('step', ['', '@best'])
def test_a_complete_run_gets_the_rates_of_its_export(
  tmp_path, pretrained, settings, step
):
  first = {k: x for k, x in settings.items() if k != 'lora.rank'}
  source = store(resolved(first | SMOLLM2 | {'data.batch': 512}), tmp_path)
  found = resolved(settings | {'init_from': source + step})
  exported = resolved(settings | pretrained)
  assert found.inner == exported.inner
  assert found.method_args == exported.method_args


@pytest.mark.parametrize(
  ('start', 'status', 'stored', 'expected'),
  [
    ('init_from', 'ok', 0.03, 1e-4),
    ('init_from', 'ok', 1e-5, 1e-5),
    ('init_from', 'interrupted', 0.03, 0.03),
    ('branch_from', 'ok', 0.03, 0.03),
  ],
)
def test_only_a_start_from_a_complete_run_lowers_the_rate(
  tmp_path, start, status, stored, expected
):
  source = store(resolved(SMOLLM2 | {'inner.lr': stored}), tmp_path, status)
  assert rate(resolved({start: source})) == expected


@pytest.mark.parametrize('has_read_text', [False, True])
def test_a_factory_is_fine_tuned_if_it_makes_the_transformer(
  tmp_path, has_read_text
):
  factory = {'task': 'tests.comparisons.regression:Task'}
  source = store(resolved(factory | SMOLLM2 | {'inner.lr': 0.03}), tmp_path)
  if has_read_text:
    text = provenance.Fingerprint('digest', 'text', False)
    provenance.record_fingerprint(RunDir(tmp_path).provenance, text)
  found = rate(resolved(factory | {'init_from': source}))
  assert found == (1e-4 if has_read_text else 0.006)


class WithSgd(regression.Task):
  def inner_optimizer(self, options):
    return optax.sgd(options.lr)


class WithLion(regression.Task):
  def inner_optimizer(self, options):
    return optax.lion(options.lr)


class FirstPhase(WithSgd):
  pass


class SecondPhase(WithSgd):
  pass


class Overriding(WithSgd):
  inner_optimizer = WithLion.inner_optimizer


@pytest.mark.parametrize('start', ['init_from', 'branch_from'])
@pytest.mark.parametrize(
  ('before', 'after', 'expected'),
  [
    (WithSgd, regression.Task, 0.006),
    (regression.Task, WithSgd, 0.006),
    (WithSgd, WithLion, 0.006),
    (WithSgd, WithSgd, 0.5),
    (WithSgd, SecondPhase, 0.5),
    (FirstPhase, SecondPhase, 0.5),
    (FirstPhase, WithSgd, 0.5),
    (WithSgd, Overriding, 0.006),
    (Overriding, WithSgd, 0.006),
    (regression.Task, regression.Task, 0.5),
  ],
)
def test_no_start_takes_the_rate_of_another_optimizer(
  tmp_path, start, before, after, expected
):
  run = resolved({'inner.lr': 0.5})
  config = config_lib.default_config()
  config[start] = store(run, tmp_path, 'interrupted')
  task_object.record(run, before(), tmp_path)
  with user_objects.with_rates_for(after()):
    assert rate(config_lib.resolve(config)) == expected


@pytest.mark.parametrize(
  ('factory', 'expected'), [(WithSgd, 0.5), (WithLion, 0.006)]
)
def test_a_class_as_a_factory_takes_the_rate_of_its_instance(
  tmp_path, factory, expected
):
  run = resolved({'inner.lr': 0.5})
  config = config_lib.default_config()
  config.branch_from = store(run, tmp_path)
  task_object.record(run, WithSgd(), tmp_path)
  user_objects.name_factory(config, factory)
  with user_objects.with_rates_for(factory):
    assert rate(config_lib.resolve(config)) == expected


@pytest.mark.parametrize(
  ('factory', 'expected'), [('first:make', 0.5), ('second:make', 0.006)]
)
def test_only_the_same_factory_takes_the_rate_of_its_optimizer(
  tmp_path, factory, expected
):
  run = resolved({'task': 'first:make', 'inner.lr': 0.5})
  source = store(run, tmp_path, 'interrupted')
  task_object.record(run, WithSgd(), tmp_path)
  assert rate(resolved({'task': factory, 'init_from': source})) == expected


@pytest.mark.parametrize(
  ('make', 'settings', 'chosen'),
  [
    (config_lib.default_config, {}, {'inner.lr': 1e-5}),
    (config_lib.default_config, WIDE, {'inner.lr': 0.006}),
    (quickstart.get_config, {}, {'inner.lr': 1e-5}),
    (pretrain_tiny.get_config, {}, {'inner.muon_lr': 1e-5}),
    (
      config_lib.default_config,
      {'method': 'diloco'},
      {'method_args': {'lr': 1e-5}},
    ),
    (
      config_lib.default_config,
      {'inner.optimizer': 'mine:make'},
      {'inner.lr': 1e-5},
    ),
  ],
)
def test_a_complete_run_is_refused_without_its_chosen_rate(
  tmp_path, make, settings, chosen
):
  def continued(more):
    run = resolved(settings | more, make, tmp_path)
    return resume.resumed(run, tmp_path)

  def rates(run):
    return run.inner.lr, run.inner.muon_lr, run.method_args

  first = resolved(settings | chosen, make)
  store(first, tmp_path)
  changes.check_none(continued(chosen), tmp_path)
  with pytest.raises(UserError, match=r'other settings: \S+lr '):
    changes.check_none(continued({}), tmp_path)
  assert rates(continued({'steps': 2 * first.steps})) == rates(first)
  RunDir(tmp_path).summary.unlink()
  assert rates(continued({})) == rates(first)


def test_a_chosen_rate_that_is_the_default_may_be_removed(tmp_path):
  store(resolved(WIDE | {'inner.lr': 0.001}), tmp_path)
  run = resume.resumed(resolved(WIDE, workdir=tmp_path), tmp_path)
  changes.check_none(run, tmp_path)
  assert rate(run) == 0.001


@pytest.mark.integration
def test_a_run_that_has_kept_a_removed_rate_is_returned_without_it(tmp_path):
  def train(steps, rate):
    settings = {'preset': 'diloco', 'islands': 2, 'sync.period': 2}
    config = regression.config_of(settings | {'steps': steps, 'inner.lr': rate})
    return diloco_jax.run(regression.Task(), config, 'one_program', tmp_path)

  train(4, 1e-5)
  with pytest.raises(UserError, match=r'inner.lr \(1e-05 there, 0.006 here'):
    train(4, None)
  extended = train(8, None)
  assert serialization.load(tmp_path).inner.lr == 1e-5
  regression.assert_same(train(8, None).params, extended.params)
