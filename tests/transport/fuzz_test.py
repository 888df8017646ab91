"""The decoders give only valid values and clean refusals; see `fuzz`."""

import json
import pathlib
import re
import subprocess
import sys
from unittest import mock

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import serialization as config_serialization
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import serialization
from diloco_jax.transport import frames
from tests.transport import frames_test
from tests.transport import fuzz

ROOT = pathlib.Path(__file__).parents[2]


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != 'linux', reason='The cap needs Linux.')
@pytest.mark.parametrize(
  'inputs', [10_000, pytest.param(1_000_000, marks=pytest.mark.extended)]
)
def test_fuzzed_inputs(inputs):
  command = [sys.executable, '-m', fuzz.__name__, f'--inputs={inputs}']
  done = subprocess.run(
    command, cwd=ROOT, capture_output=True, text=True, check=False
  )
  assert done.returncode == 0, done.stdout + done.stderr
  assert f'{inputs} inputs, 0 failures' in done.stdout
  for name in fuzz.WEIGHTS:  # Each decoder both accepts and refuses.
    assert re.search(rf'{name}: [1-9]\d* valid, [1-9]\d* refused', done.stdout)


@pytest.mark.parametrize('encoding', ['utf-8', 'utf-16'])
def test_an_encoded_surrogate_is_refused(encoding):
  plain = serialization.to_plain(m.Leave(0, 1, '\ud800'))
  body = json.dumps(plain, ensure_ascii=False).encode(encoding, 'surrogatepass')
  with pytest.raises(frames.FrameError, match='not JSON'):
    frames_test.parser().feed(frames_test.frame(frames.CONTROL, body))


def test_a_payload_that_does_not_fit_in_memory_is_refused():
  head = frames_test.frame(frames.HEAD, frames_test.head([1000]))
  with (
    mock.patch.object(frames.Pool, 'take', side_effect=MemoryError),
    pytest.raises(frames.FrameError, match='no memory for 1000 bytes'),
  ):
    frames_test.parser().feed(head)


@pytest.mark.parametrize(
  'change',
  [
    {'task': {}},
    {'outer': {'lr': 10**400}},
    {'task_args': json.loads('{"a":' * 2000 + '0' + '}' * 2000)},
  ],
)
def test_a_malformed_configuration_is_refused(change):
  run = config_lib.resolve(config_lib.default_config())
  tree = json.loads(config_serialization.to_json(run)) | change
  with pytest.raises(UserError):
    config_serialization.from_json(json.dumps(tree))
