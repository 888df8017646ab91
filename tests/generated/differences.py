"""Compares a program's results with a release's, and lists what is meant to differ.

Each intended difference is a function named for its cause. It gets one `Difference`,
and returns whether that cause explains it.
"""

import contextlib
import copy
import math
import tempfile
from typing import NamedTuple

from tests.generated import programs
from tests.generated import properties
from tests.generated import running
from tests.generated import tasks

# CPUs and compilers round differently, and a quantized exchange amplifies that.
LOSS_TOLERANCE = 0.1
TOKENS_TOLERANCE = 0.02
REAL_TIME_FACTOR = 2.0


class Difference(NamedTuple):
  program: dict
  stage: int
  name: str  # The key of the result that differs.
  old: dict  # The results of that stage.
  new: dict
  violated: list  # The properties that the release violates in this program.

  @property
  def settings(self):
    return programs.settings_of(self.program['stages'][self.stage])

  @property
  def is_no_worse(self):
    """Whether this is a loss that has not risen."""
    return self.name == 'loss' and self.new['loss'] <= self.old['loss']

  def adds_warning(self, text):
    """Returns whether the only new thing is a warning that begins with a text."""
    old, new = (set(x['warnings']) for x in (self.old, self.new))
    is_added = old <= new and all(x.startswith(text) for x in new - old)
    return self.name == 'warnings' and is_added

  def removes_warning(self, text):
    return self._replace(old=self.new, new=self.old).adds_warning(text)


def _is_ruined(result):
  return result['status'] == 'failed' or (
    result['status'] == 'ok'
    and not result['trained_loss'] < 10 * tasks.UNTRAINED_LOSS
  )


def _names(old, new):
  """Yields the names of the results that differ."""
  if _is_ruined(old) and _is_ruined(new):
    return  # Rounding decides how a diverged run ends.
  if old['status'] != new['status']:
    yield 'status'
    return
  if old['status'] != 'ok':
    return
  if abs(new['tokens'] - old['tokens']) > TOKENS_TOLERANCE * old['tokens']:
    yield 'tokens'
  if not abs(new['loss'] - old['loss']) <= LOSS_TOLERANCE * old['loss']:
    yield 'loss'
  yield from (x for x in ('rejected', 'warnings') if old[x] != new[x])


def _names_in_real_time(old, new):
  """Asynchronous islands differ from run to run, so only a clear loss counts."""
  if old['status'] != new['status']:
    yield 'status'
  elif old['status'] == 'ok' and not _is_ruined(old):
    if not new['trained_loss'] <= REAL_TIME_FACTOR * old['trained_loss']:
      yield 'trained_loss'


def the_model_state_is_better(d):
  args = d.settings.get('task_args', {})
  if not args.get('momentum') and not args.get('norm'):
    return False
  return d.is_no_worse or d.removes_warning('the held-out loss')


def repeated_larger_updates_are_accepted(d):
  """The run trains on, with whatever that changes."""
  if not properties.changes_abruptly(d.program) or d.new['status'] != 'ok':
    return False
  if d.old['status'] != 'ok':
    return d.new['trained_loss'] < tasks.UNTRAINED_LOSS
  name = 'loss' if d.name == 'loss' else 'trained_loss'
  return d.old['rejected'] and d.new[name] <= (1 + LOSS_TOLERANCE) * d.old[name]


def a_limited_gradient_is_reported(d):
  is_limited = d.settings.get('inner.clip') == 0
  return is_limited and d.adds_warning('a gradient was scaled down')


def a_stalled_fragment_is_named(d):
  return d.old.get('rejected') and d.adds_warning('fragment N has stopped')


def unmerged_tokens_are_reported(d):
  return d.adds_warning('only N% of the')


def baselines_keep_their_budget(d):
  """After faults or on unequal islands, other islands take other steps."""
  first = d.program['stages'][0]
  is_disturbed = first['faults'] or 'launch.unequal' in first['file']
  if not is_disturbed or first['file']['preset'] == 'decoupled_diloco':
    return False
  if d.name == 'tokens':
    return d.new['tokens'] > d.old['tokens']
  return d.is_no_worse


def _without_sharing(d, *, is_calm=False, share=1.0):
  """Returns the stage's result if each island takes a share of `steps`."""
  stages = copy.deepcopy(d.program['stages'][: d.stage + 1])
  for x in stages:
    x['file']['sync.stop'] = 'rounds'
    x['file']['steps'] = math.ceil(share * x['file']['steps'])
    if is_calm:
      x['faults'] = []
      x['file'].pop('launch.unequal', None)
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    return running.run(d.program | {'stages': stages})[-1]


def no_asynchronous_island_finishes_alone(d):
  """Without a shared budget, the last island's updates are not stale.

  That can lower the loss, but takes time. A higher loss therefore needs a control
  that is no better: one that takes as long, or one whose islands finish together.
  """
  first, settings = d.program['stages'][0], d.settings
  is_disturbed = first['faults'] or 'launch.unequal' in first['file']
  if not is_disturbed or first['file']['preset'] != 'async_diloco':
    return False
  if d.name == 'tokens':  # A restarted island could exceed the budget.
    per_step = settings['islands'] * settings['data.batch']
    least = per_step * (settings['steps'] - settings['sync.period'])
    return (
      least <= d.new['tokens'] <= per_step * settings['steps'] < d.old['tokens']
    )
  if d.name != 'loss' or not d.new['loss'] <= 2 * d.old['loss']:
    return False
  separate = _without_sharing(d)
  if not separate['loss'] <= (1 + LOSS_TOLERANCE) * d.old['loss']:
    return False  # The shared budget is not the cause.
  controls = (
    {'is_calm': True},
    {'share': d.new['train_s'] / separate['train_s']},
  )
  return any(
    d.new['loss'] <= _without_sharing(d, **x)['loss'] for x in controls
  )


def a_shared_budget_moves_a_milestone(d):
  """It can hold one update fewer of each island, which its branch then lacks.

  The branch must have the release's result if only its parent does not share.
  """
  first, stage = d.program['stages'][0], d.program['stages'][d.stage]
  settings = first['file']
  is_disturbed = first['faults'] or 'launch.unequal' in settings
  if not is_disturbed or settings['preset'] != 'async_diloco':
    return False
  if stage['how'] != 'branch' or d.name not in ('tokens', 'loss'):
    return False
  most = settings['islands'] * settings['sync.period'] * settings['data.batch']
  is_earlier = 0 < d.old['tokens'] - d.new['tokens'] <= most
  if not is_earlier or not d.new['loss'] <= 2 * d.old['loss']:
    return False
  parent = first | {'file': settings | {'sync.stop': 'rounds'}}
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    control = running.run(d.program | {'stages': [parent, stage]})[-1]
  return not any(_names(d.old, control))


def a_slow_island_is_not_blamed_for_its_older_losses(d):
  is_slow = 'launch.speed' in d.settings.get('launch.unequal', '')
  is_healthy = not d.settings.get('task_args', {}).get('corrupt')
  return is_slow and is_healthy and d.removes_warning('island N has a training')


def a_few_rare_rows_are_no_spike(d):
  inputs = d.settings.get('task_args', {}).get('inputs', 'gaussian')
  return inputs != 'gaussian' and d.removes_warning('loss spike')


def resumed_data_parallelism_takes_exactly_its_steps(d):
  settings = d.settings
  is_resumed = d.program['stages'][d.stage]['how'] == 'resume'
  if not is_resumed or settings['preset'] != 'data_parallel':
    return False
  if d.name == 'tokens':
    rows = settings['islands'] * settings['data.batch']
    return d.new['tokens'] == settings['steps'] * rows
  has_no_checkpoint = d.program['stages'][0]['runtime'] == 'virtual'
  return has_no_checkpoint and d.adds_warning('data parallelism continues from')


def corrections_of_own_rules_are_reported(d):
  return d.adds_warning(
    (
      'a correction has',
      "the preset's sync.",
      "the outer optimizer's state",
      'only N% of the',
    )
  )


INTENDED = (
  corrections_of_own_rules_are_reported,
  unmerged_tokens_are_reported,
  baselines_keep_their_budget,
  the_model_state_is_better,
  repeated_larger_updates_are_accepted,
  a_limited_gradient_is_reported,
  a_stalled_fragment_is_named,
  resumed_data_parallelism_takes_exactly_its_steps,
  a_slow_island_is_not_blamed_for_its_older_losses,
  a_few_rare_rows_are_no_spike,
  no_asynchronous_island_finishes_alone,
  a_shared_budget_moves_a_milestone,
)


def _is_intended(d):
  if any(explains(d) for explains in INTENDED):
    return True
  if d.name != 'warnings':
    return False
  # Each warning may have a cause of its own.
  old = set(d.old['warnings'])
  changed = old ^ set(d.new['warnings'])
  return len(changed) > 1 and all(
    _is_intended(d._replace(new=d.new | {'warnings': old ^ {x}}))
    for x in changed
  )


def unexplained(program, recorded, results):
  """Returns a sentence for each difference that no intended cause explains."""
  found = []
  for stage, (old, new) in enumerate(
    zip(recorded['stages'], results, strict=False)
  ):
    is_exact = programs.is_reproducible(program['stages'][stage])
    for name in (_names if is_exact else _names_in_real_time)(old, new):
      difference = Difference(
        program, stage, name, old, new, recorded['violates']
      )
      if not _is_intended(difference):
        found.append(
          f'stage {stage}, {name}: {old[name]} has become {new[name]}'
        )
    if _is_ruined(old) or _is_ruined(new):
      break  # The next stage starts from a model that rounding has decided.
  return found
