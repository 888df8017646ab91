"""Notices when a test runs the protocol against a real clock.

CI gives `untimed` tests the lowest priority, at which leases and deadlines would
expire by chance. This module sees the threads of the test's own process, and the
command lines of the processes that it starts.
"""

import functools
import re
import sys

from diloco_jax.host import loop

uses = []  # What the current test has done, in words.

_ROLE = re.compile(
  r'-m diloco_jax(\.launch\.role| (syncer|island|evaluator))\b'
)
_TRAIN = re.compile(r'(-m diloco_jax|diloco-jax) train ')
_WITHOUT_A_CLOCK = re.compile(r'runtime=(virtual|one_program)|--help')


def starts_the_protocol(command):
  is_training = _TRAIN.search(command) and not _WITHOUT_A_CLOCK.search(command)
  return bool(is_training or _ROLE.search(command))


def _audit(event, arguments):
  if event == 'subprocess.Popen':
    command = ' '.join(map(str, arguments[1]))
    if starts_the_protocol(command):
      uses.append(f'it starts `{command}`')


def install():
  initialize = loop.Loop.__init__

  @functools.wraps(initialize)
  def noted(self, *args, **kwargs):
    uses.append('it runs a syncer or an island in real time')
    initialize(self, *args, **kwargs)

  loop.Loop.__init__ = noted
  sys.addaudithook(_audit)
