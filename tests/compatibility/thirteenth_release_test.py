"""The records, invitations, tokens and event logs of commit 0e846b4b keep working."""

import importlib
import pathlib
from unittest import mock

import pytest
import tokenizers

import diloco_jax
from diloco_jax import main
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages as m
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.directory import invitations
from diloco_jax.runs.directory import shared_corpus
from diloco_jax.runs.identity import verification
from diloco_jax.runs.identity.work import Work
from diloco_jax.training.train_step import TrainStep
from tests.compatibility import archives
from tests.compatibility.third_release_test import read

pytestmark = pytest.mark.integration
SITES = pathlib.Path('sites')


@pytest.fixture(autouse=True)
def mine(tmp_path):
  with archives.entered('0e846b4b', tmp_path):
    yield importlib.import_module('stored_task')


def test_a_result_is_returned_only_for_the_recorded_data(mine):
  # Later libraries may trace another program, but must read the same batches.
  keeping = {'checkpoint.keep_unverified': True}
  stored = read('stages', 'summary.json')
  with mock.patch.object(TrainStep, '__call__', side_effect=AssertionError):
    with (
      mock.patch.dict(mine.SHIFT, {1: 0.75}),
      pytest.raises(UserError, match='differs in the data'),
    ):
      mine.train('stages', **keeping)
    summary = mine.train('stages', **keeping).summary
  assert summary['params_digest'] == stored['params_digest']


def test_the_record_of_a_run_in_virtual_time_shows_what_has_changed(mine):
  folder = pathlib.Path('virtual')
  _, settings = mine.FINISHED['virtual']

  def changed(version):
    own = {'steps': 48, 'checkpoint.code_version': version}
    run = diloco_jax.config.resolve(mine.get_config(settings | own))
    run = user_objects.with_factory(run, mine.make_task)
    return verification.compare(Work(run, mine.make_task(run)), folder).changed

  assert changed('first') == []
  assert changed('second') == ['checkpoint.code_version']
  with mock.patch.dict(mine.SHIFT, {1: 0.75}):
    assert changed('first') == ['the data']


def credential(name):
  return invitations.read(f'{name}.invite').credential.encode()


def test_the_invitations_keep_their_islands_and_their_access_to_tokens():
  token = (SITES / 'token').read_text().strip()
  listed = read(SITES, 'participants.json')
  assert invitations.authorize(SITES, token, credential('site-a')) == 0
  assert invitations.authorize(SITES, token, credential('site-b')) == 1
  with pytest.raises(ConnectionRefusedError, match='a revoked invitation'):
    invitations.authorize(SITES, token, credential('revoked'))
  assert read(SITES, 'participants.json') == listed

  supply = shared_corpus.Supplier(serialization.load(SITES), SITES)
  shard = pathlib.Path('tokens/train-000000.tokens')
  request = f'["{listed[0]["corpora"]}", "{shard.name}", 0, 64]'.encode()
  assert supply(credential('site-a'), request) == shard.read_bytes()[:64]
  with pytest.raises(ValueError, match='without --share_data'):
    supply(credential('site-b'), request)


def test_a_site_exports_the_tokenizer_of_the_token_folder():
  trained = tokenizers.Tokenizer.from_file('tokens/tokenizer.json')
  pathlib.Path('tokens').rename('elsewhere')  # The site has no copy.
  diloco_jax.export('site-a', 'exported')
  exported = tokenizers.Tokenizer.from_file('exported/tokenizer.json')
  text = pathlib.Path('corpus.txt').read_text('utf-8')
  assert exported.encode(text).ids == trained.encode(text).ids


@pytest.mark.parametrize('name', ['killed', 'stand_in', 'threads'])
def test_the_logs_replay_until_the_protocol_has_another_version(name, capfd):
  code = main.main(['', 'replay', f'--workdir={name}'])
  if m.PROTOCOL_VERSION == 5:
    assert code == 0
  else:
    assert 'replay them with diloco_jax 0.12.0' in capfd.readouterr().err
