"""Lets larger updates become normal if all islands repeat them after a reset.

Unfreezing a layer or raising the learning rate can enlarge a fragment's updates by
any factor. A corrupt batch does too, but it affects one island, a reset removes it,
and it shows in the training loss.

A rise is *shared* if the fragment's last update from every live island was rejected
as an outlier. The islands are then reset without the wait of a quarantine. An island
*repeats* the rise if its first update of the fragment after a reset, which comes from
new batches, is rejected too. Once all have done so with stable training losses, the
smallest repeat counts as a peak. One reset serves all fragments. If a lone island's
losses are unknown, the sizes of its repeats stand in for them; see `steadiness`.

The state is `Island.evidence`, and `Fragment.confirmed` and `is_stalled`. It is not
logged, because the next merge raises the peaks, which are.
"""

from collections.abc import Sequence
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.guard import outliers
from diloco_jax.protocol.syncer.guard import references
from diloco_jax.protocol.syncer.guard import steadiness
from diloco_jax.protocol.syncer.turn import Turn

# The first losses after a reset may be those of steps that were already running.
_RESET_LOSSES = 4


def doubts(turn: Turn, c: m.Contribution, norm: float) -> bool:
  """Returns whether an update that is no outlier must be judged like one."""
  is_large = steadiness.is_still_large(turn, c, norm)
  return is_large and _is_alone_without_losses(turn, c)


def accepts(turn: Turn, c: m.Contribution, norm: float) -> bool:
  """Records an outlier, and returns whether such updates have become normal."""
  _record(turn, c, norm)
  fragment = c.fragment
  islands = _witnesses(turn)
  is_shared = all(fragment in x.evidence.rejections for x in islands)
  if not islands or not is_shared:
    return False
  is_stable = _are_losses_stable(turn, islands)
  is_repeated = all(fragment in x.evidence.repeats for x in islands)
  is_undecided = len(islands) > 1 and not is_repeated
  if _is_alone_without_losses(turn, c):
    verdict = steadiness.judge(turn, c, norm)
    is_stable = bool(verdict)
    is_undecided = verdict is None
  may_be_healthy = is_stable or is_undecided
  for x in islands:
    turn.update_island(x.id, 'evidence', skips_wait=may_be_healthy)
  if is_repeated and is_stable:
    _confirm(turn, c, islands)
    return not outliers.is_rejected(turn, c, norm)
  if is_repeated and not is_undecided:
    _warn(turn, fragment)
  if may_be_healthy:
    # The accepted updates of other fragments must not prevent the reset.
    island = turn.islands[c.island]
    earlier = island.evidence.rejections[fragment] - 1
    offences = max(island.trust.offences, earlier)
    turn.update_island(c.island, 'trust', offences=offences)
  return False


def _witnesses(turn: Turn) -> list[s.Island]:
  """Returns the islands that must all show a rise."""
  return [
    x
    for x in turn.islands.values()
    if (x.status == s.LIVE and not x.is_evaluator)
    or (x.status == s.QUARANTINED and x.evidence.rejections)
  ]


def _record(turn: Turn, c: m.Contribution, norm: float) -> None:
  island = turn.islands[c.island]
  evidence = island.evidence
  count = evidence.rejections.get(c.fragment, 0) + 1
  repeats = dict(evidence.repeats)
  # A repeat is judged by its losses, so the first of them must have been reported.
  # If reports lag behind updates of one step, it is that of an earlier repeat.
  trial_step = evidence.trial_step or c.step - c.c_steps + 1
  is_trial = c.fragment in evidence.untried
  if is_trial and island.report.step >= trial_step:
    if evidence.skips_wait and c.fragment not in repeats:
      # The repeats of several fragments must not add up to another reset.
      turn.update_island(c.island, 'trust', offences=0)
    repeats[c.fragment] = s.Peak(norm, c.c_steps)
  turn.update_island(
    c.island,
    'evidence',
    rejections={**evidence.rejections, c.fragment: count},
    repeats=repeats,
    trial_step=trial_step if is_trial else evidence.trial_step,
  )


def _is_alone_without_losses(turn: Turn, c: m.Contribution) -> bool:
  """Returns whether neither a peer nor a loss can show that an update is corrupt."""
  if [x.id for x in _witnesses(turn)] != [c.island]:
    return False
  island = turn.islands[c.island]
  step = island.evidence.unknown_loss_step
  recent = turn.limits.offences_max * turn.settings.period
  has_gap = step is not None and island.report.step - step <= recent
  is_unknown = has_gap or island.health.losses is None
  return is_unknown and not outliers.has_diverged(island)


def _are_losses_stable(turn: Turn, islands: Sequence[s.Island]) -> bool:
  """Returns whether the median training loss has not doubled, or is only rescaled.

  Several islands confirm each other even if they report no loss.
  """
  losses = [x.health.losses for x in islands if x.health.losses]
  if not losses:
    return len(islands) > 1
  # A first loss is that of one batch, and can be low by chance.
  first = max(x.first for x in losses)
  if statistics.median_high(x.mean for x in losses) - first <= abs(first):
    return True
  return len(islands) > 1 and all(_is_rescaled(turn, x) for x in islands)


def _is_rescaled(turn: Turn, island: s.Island) -> bool:
  """Returns whether a loss is about as high with the global model, after a reset.

  The loss has then changed its scale, and the island's updates have not raised it.
  """
  own = island.health.losses
  reported = island.evidence.reset_losses
  known = [x for x in reported if x is not None]
  if own is None or not known or None in reported:
    return False
  lowest = min(known)
  has_risen = lowest - own.first > abs(own.first)
  return has_risen and own.mean <= turn.limits.norm_factor_max * lowest


def _confirm(
  turn: Turn, c: m.Contribution, islands: Sequence[s.Island]
) -> None:
  """Takes the smallest repeat, so a corrupt one among them is still rejected."""
  smallest = min(
    (x.evidence.repeats[c.fragment] for x in islands),
    key=lambda x: references.scaled(x, c.c_steps),
  )
  turn.fragment(c.fragment, confirmed=smallest, recent={})
  turn.note('reference_raised', fragment=c.fragment, norm=smallest.norm)
  for x in islands:
    # Surges over the old peaks would excuse an outlier over the new one.
    turn.update_island(x.id, 'trust', surge=0.0, was_limited=False, offences=0)
    _forget(turn, x.id, c.fragment)


def _warn(turn: Turn, fragment: int) -> None:
  if not turn.fragments[fragment].is_stalled:
    turn.fragment(fragment, is_stalled=True)
    turn.note('fragment_stalled', fragment=fragment, reason='outlier')


def _forget(turn: Turn, index: int, fragment: int) -> None:
  evidence = turn.islands[index].evidence
  turn.update_island(
    index,
    'evidence',
    rejections={p: x for p, x in evidence.rejections.items() if p != fragment},
    untried=evidence.untried - {fragment},
    trial_step=None,
    repeats={p: x for p, x in evidence.repeats.items() if p != fragment},
    sizes={p: x for p, x in evidence.sizes.items() if p != fragment},
  )


def on_accepted(turn: Turn, c: m.Contribution) -> None:
  """An ordinary update ends the evidence, so separate faults never add up."""
  evidence = turn.islands[c.island].evidence
  if evidence.rejections or evidence.untried or evidence.skips_wait:
    _forget(turn, c.island, c.fragment)
    turn.update_island(c.island, 'evidence', skips_wait=False)
  if turn.fragments[c.fragment].is_stalled:
    turn.fragment(c.fragment, is_stalled=False)


def on_reset(turn: Turn, island: s.Island) -> None:
  """Begins a trial. Earlier repeats stay, because a slow peer may still lack one."""
  if island.evidence.rejections:
    turn.update_island(
      island.id,
      'evidence',
      rejections=dict.fromkeys(island.evidence.rejections, 0),
      untried=frozenset(range(len(turn.fragments))),
      reset_losses=(),
    )
    steadiness.on_reset(turn, island)


def on_report(turn: Turn, before: s.Island, report: m.Report) -> None:
  """Follows the losses of an island that is under suspicion."""
  evidence = before.evidence
  steps = report.step - before.report.step
  if steps <= 0 or not (evidence.rejections or evidence.untried):
    return
  if report.loss is None:
    turn.update_island(before.id, 'evidence', unknown_loss_step=report.step)
  if evidence.untried and len(evidence.reset_losses) < _RESET_LOSSES:
    losses = *evidence.reset_losses, report.loss if steps == 1 else None
    turn.update_island(before.id, 'evidence', reset_losses=losses)
