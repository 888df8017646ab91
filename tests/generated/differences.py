"""Compares a program's results with a release's, and lists what is meant to differ.

Each intended difference is a function named for its cause. It gets one `Difference`,
and returns whether that cause explains it.
"""

import math
from typing import NamedTuple

from tests.generated import programs
from tests.generated import properties
from tests.generated import tasks

# CPUs and compilers round differently, and a quantized exchange amplifies that.
LOSS_TOLERANCE = 0.1
TOKENS_TOLERANCE = 0.02


class Difference(NamedTuple):
  program: dict
  stage: int
  name: str  # 'status', 'tokens', 'loss', 'rejected' or 'warnings'.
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


def muon_names_the_matrices_that_it_has_guessed(d):
  is_muon = d.settings.get('inner.optimizer') == 'muon'
  return is_muon and d.adds_warning('Muon has guessed')


def the_model_state_is_checked(d):
  was_worse = 'the_loaded_model_is_as_good_as_the_trained_one' in d.violated
  if d.name == 'warnings':  # The held-out loss is no longer high.
    old, new = (set(x['warnings']) for x in (d.old, d.new))
    kinds = 'the held-out loss ended', 'the training loss ended'
    return was_worse and all(x.startswith(kinds) for x in old ^ new)
  # A choice on a few batches may miss the better of two good states.
  is_good = d.name == 'loss' and d.new['loss'] <= d.new['trained_loss']
  has_state = bool(d.settings.get('task_args', {}).get('norm'))
  return has_state and (d.is_no_worse or is_good)


def the_guard_holds_after_a_fault(d):
  """The corrupt batch is rejected, with whatever that changes."""
  first = d.program['stages'][0]
  corrupt = first['file'].get('task_args', {}).get('corrupt')
  if not corrupt or not first['faults'] or d.new['status'] != 'ok':
    return False
  is_rejected = d.stage or set(d.new['rejected']) > set(
    d.old.get('rejected', ())
  )
  loss = d.old.get('trained_loss', math.inf)
  return is_rejected and d.new['trained_loss'] <= (1 + LOSS_TOLERANCE) * loss


def _is_unharmed(d):
  """Returns whether the loss is as low as before, or as without the corrupt batch."""
  loss = d.new['loss'] / (1 + LOSS_TOLERANCE)
  return (
    loss <= d.old['loss']
    or loss <= properties.without_corruption(d.program, d.stage)['loss']
  )


def a_huge_gradient_is_scaled_down(d):
  """Without clipping, the corrupt batch stayed in the optimizer's moments."""
  corrupt = d.settings.get('task_args', {}).get('corrupt') or {}
  is_limited = (
    corrupt.get('factor') == '1e4' and d.settings.get('inner.clip') == 0
  )
  return is_limited and d.name in ('loss', 'warnings') and _is_unharmed(d)


def a_branch_leaves_out_a_rejected_batch(d):
  is_branch = 'branch' in d.program['stages'][d.stage]['how']
  corrupt = d.settings.get('task_args', {}).get('corrupt')
  if not is_branch or not corrupt or d.name == 'status':
    return False
  parent = d.program['stages'][0]['file']
  point = int(d.settings['branch_from'].partition('@')[2] or parent['steps'])
  return corrupt['step'] < point and d.new['loss'] < d.old['loss'] / 2


def a_healthy_island_is_accepted(d):
  """Version 0.6.0 could reject an island's second update during a warm-up."""
  corrupt = d.settings.get('task_args', {}).get('corrupt') or {}
  old, new = (set(x.get('rejected', ())) for x in (d.old, d.new))
  is_accepted = new < old and corrupt.get('shard') not in old - new
  # Another early merge changes the noise of a coarse codec.
  is_similar = d.name == 'loss' and d.new['loss'] <= 1.5 * d.old['loss']
  return is_accepted and (d.name in ('rejected', 'tokens') or is_similar)


def a_later_stage_keeps_the_rope_base(d):
  was_changed = 'a_later_stage_keeps_the_model_or_says_so' in d.violated
  is_said = d.adds_warning('the config changes model.rope_theta')
  return was_changed and d.stage and (d.is_no_worse or is_said)


def a_branch_may_scale_rope(d):
  statuses = d.old['status'], d.new['status']
  return 'model.rope_factor' in d.settings and statuses == ('refused', 'ok')


def one_program_accepts_error_feedback(d):
  is_one_program = d.program['stages'][d.stage]['runtime'] == 'one_program'
  statuses = d.old['status'], d.new['status']
  return (
    is_one_program
    and d.settings.get('sync.error_feedback')
    and statuses == ('refused', 'ok')
  )


def a_longer_branch_warms_up_again(d):
  is_longer = d.program['stages'][d.stage]['how'] == 'longer branch'
  return is_longer and d.is_no_worse


INTENDED = (
  muon_names_the_matrices_that_it_has_guessed,
  the_model_state_is_checked,
  the_guard_holds_after_a_fault,
  a_huge_gradient_is_scaled_down,
  a_branch_leaves_out_a_rejected_batch,
  a_healthy_island_is_accepted,
  a_later_stage_keeps_the_rope_base,
  a_branch_may_scale_rope,
  one_program_accepts_error_feedback,
  a_longer_branch_warms_up_again,
)


def unexplained(program, recorded, results):
  """Returns a sentence for each difference that no intended cause explains."""
  found = []
  for stage, (old, new) in enumerate(
    zip(recorded['stages'], results, strict=False)
  ):
    for name in _names(old, new):
      difference = Difference(
        program, stage, name, old, new, recorded['violates']
      )
      if not any(explains(difference) for explains in INTENDED):
        found.append(
          f'stage {stage}, {name}: {old[name]} has become {new[name]}'
        )
    if _is_ruined(old) or _is_ruined(new):
      break  # The next stage starts from a model that rounding has decided.
  return found
