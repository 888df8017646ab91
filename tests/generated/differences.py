"""Compares a program's results with a release's, and lists what is meant to differ.

Each intended difference is a function named for its cause. It gets one `Difference`,
and returns whether that cause explains it.
"""

from typing import NamedTuple

from tests.generated import programs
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
    result['status'] == 'ok' and not result['trained_loss'] < 10 * tasks.UNTRAINED_LOSS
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


INTENDED = ()


def unexplained(program, recorded, results):
  """Returns a sentence for each difference that no intended cause explains."""
  found = []
  for stage, (old, new) in enumerate(zip(recorded['stages'], results, strict=False)):
    for name in _names(old, new):
      difference = Difference(program, stage, name, old, new, recorded['violates'])
      if not any(explains(difference) for explains in INTENDED):
        found.append(f'stage {stage}, {name}: {old[name]} has become {new[name]}')
    if _is_ruined(old) or _is_ruined(new):
      break  # The next stage starts from a model that rounding has decided.
  return found
