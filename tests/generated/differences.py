"""Compares a program's results with those of a release."""

import functools
import json
import pathlib

from tests import releases
from tests.generated import losses
from tests.generated import programs
from tests.generated import record
from tests.generated import running

LOSSES = ('loss', 'trained_loss')
TOKENS_TOLERANCE = 0.02
ACCEPTED = json.loads(
  pathlib.Path(__file__).with_name('accepted.json').read_text('utf-8')
)


def _has_diverged(result):
  is_high = losses.of(result, 'trained_loss') == losses.DIVERGED
  return is_high and result['status'] in ('ok', 'failed')


def _changed(stage, old, new, dropped=()):
  """Yields the names of the results that differ, apart from the losses."""
  if _has_diverged(old) and _has_diverged(new):
    return  # Rounding decides how such a run ends.
  if old['status'] != new['status']:
    yield 'status'
  elif old['status'] == 'ok' and programs.is_reproducible(stage):
    if old['rejected'] != new['rejected']:
      yield 'rejected'
    if old['rejected'] and stage['runtime'] == 'threads':
      return  # Real time decides how many steps a quarantine costs.
    if abs(new['tokens'] - old['tokens']) > TOKENS_TOLERANCE * old['tokens']:
      yield 'tokens'
    kept = [
      x
      for x in old['warnings']
      if x in new['warnings'] or not x.startswith(dropped)
    ]
    if kept != new['warnings']:
      yield 'warnings'


def _stages(program, old, new):
  """Yields each stage's index, definition and two results."""
  for k, x in enumerate(zip(program['stages'], old, new, strict=False)):
    yield k, *x
    if any(map(_has_diverged, x[1:])):
      break  # The next stage starts from a model that rounding has decided.


def unexplained(
  seed, results, release=releases.PREVIOUS, accepted=ACCEPTED, scale=1.0
):
  """Returns a sentence for each difference that has not been accepted.

  Args:
    seed: That of the program.
    results: What today's package has done with it.
    release: The commit to compare with.
    accepted: The rows of `accepted.json`.
    scale: Multiplies today's losses, which plants a fault.
  """
  program = programs.draw(seed)
  rows = [
    x for x in accepted if x['release'] == release and seed in x['programs']
  ]
  excused = {name for x in rows for name in x.get('results', ())}
  dropped = tuple(
    text
    for x in accepted
    if x['release'] == release
    for text in x.get('dropped_warnings', ())
  )
  factor = max((x.get('loss_factor', 1.0) for x in rows), default=1.0)

  def released(data_seed):
    varied = programs.with_data(program, data_seed)
    return running.run_once(varied, release, on_release=True)

  def today(data_seed):
    return running.run_once(programs.with_data(program, data_seed), release)

  def other_results(old):
    return [
      f'stage {k}, {name}: {then[name]} has become {now[name]}'
      for k, stage, then, now in _stages(program, old, results)
      for name in _changed(stage, then, now, dropped)
      if name not in excused
    ]

  old = record.stored(release).get(seed, {}).get('stages')
  if old is None or other_results(old):
    old = released(None)  # Codecs amplify the rounding of another machine.

  def measure(k, name, data_seed):
    is_own = data_seed is None
    now = running.stage(results if is_own else today(data_seed), k)
    then = running.stage(old if is_own else released(data_seed), k)
    loss = min(scale * losses.of(now, name), losses.DIVERGED)
    return loss, (factor if name == 'loss' else 1) * losses.of(then, name)

  found = other_results(old)
  for k, _, then, now in _stages(program, old, results):
    is_ok = then['status'] == now['status'] == 'ok'
    for name in (x for x in LOSSES if is_ok and x not in excused):
      if text := losses.excess(functools.partial(measure, k, name)):
        return [*found, f'stage {k}, {name}: {text}']
  return found
