"""The weight of a contribution in a merge (rule 4)."""

from collections.abc import Sequence
import math

UNEQUAL = 1.5  # Lengths within this factor of the usual one are not corrected.
SITE_POWER = 0.3  # See `by_site`.
EXTRA_MAX = 0.25  # See `boosted`.
SCALE_MAX = 1.3  # A larger outer step risks divergence with momentum.


def token_weight(tokens: float, steps: float) -> float:
  """Weight of one contribution: quantity times quality.

  w = tokens^2 / steps = tokens x (tokens / steps), where tokens -> c_tokens
  and steps -> c_steps since the fragment's anchor; 0 where steps is 0.

  Reference: Decoupled DiLoCo (arXiv 2604.21428), section 3.2.
  """
  return tokens * tokens / steps if steps > 0 else 0.0


def by_length(
  weights: Sequence[float],
  lengths: Sequence[float],
  *,
  averages: bool,
) -> tuple[list[float], float]:
  """Corrects `token_weight` for contributions of unequal length.

  A long contribution repeats progress that the model has made since, and is
  noisier, so its weight falls with its length. A short one is discounted
  twice in a mean, by its weight and by its norm, and shortens the outer step.
  The square root of both effects is undone, except for RDA, which normalizes
  each contribution and then overshoots. The corrections set in gradually, between
  the factors `UNEQUAL` and `UNEQUAL**2`.

  Args:
    weights: The `token_weight` of each contribution.
    lengths: Its steps, relative to those of the islands that set the pace.
    averages: Whether the merge rule begins with the weighted mean.

  Returns:
    The weights, and a factor for the merged pseudo-gradient.
  """
  short = [x if averages and x * UNEQUAL < 1 else 1.0 for x in lengths]
  long = [x * x if x > UNEQUAL else 1.0 for x in lengths]
  short = [min(1.0, max(x, (x * UNEQUAL) ** 2)) for x in short]
  long = [max(1.0, min(x, (x / UNEQUAL**2) ** 2)) for x in long]
  new = [
    w / (math.sqrt(x) * y) for w, x, y in zip(weights, short, long, strict=True)
  ]
  reached = sum(w * x for w, x in zip(new, short, strict=True))
  return new, min(SCALE_MAX, math.sqrt(sum(new) / reached)) if reached else 1.0


def by_site(weights: Sequence[float], sites: Sequence[str]) -> list[float]:
  """Returns a factor for each weight that keeps small sites from being ignored.

  In pooled training, data that the model neglects gets larger gradients. Each
  island's optimizer normalizes that signal away, so a weight in proportion to a
  small site's tokens lets the model become worse on its data. With the factors,
  a site's total weight W counts as W ** `SITE_POWER`.

  Args:
    weights: The `token_weight` of each contribution.
    sites: The key of each contribution's data set.
  """
  totals = dict.fromkeys(sites, 0.0)
  for site, weight in zip(sites, weights, strict=True):
    totals[site] += weight
  largest = max(totals.values(), default=0.0)
  return [
    (largest / totals[x]) ** (1 - SITE_POWER) if totals[x] else 1.0
    for x in sites
  ]


def boosted(
  weights: Sequence[float],
  boosts: Sequence[float],
  norms: Sequence[float],
  lengths: Sequence[float],
) -> tuple[list[float], float]:
  """Applies the factors of `by_site` to the direction of a merge only.

  All small sites together gain at most `EXTRA_MAX` of the total weight, so that
  many of them cannot outweigh a large one. The norm does not depend on the
  factors. It follows the sites that train all the time, because a site that
  mostly idles would otherwise shorten the outer step by joining.

  Args:
    weights: The weight of each contribution.
    boosts: Its factor.
    norms: Its norm.
    lengths: Its steps, relative to those of the islands that set the pace.

  Returns:
    The weights, and a factor for the merged pseudo-gradient.
  """

  def mean_norm(weights: Sequence[float]) -> float:
    total = sum(w * x for w, x in zip(weights, norms, strict=True))
    return total / sum(weights) if total else 1.0

  extra = [w * (x - 1) for w, x in zip(weights, boosts, strict=True)]
  share = min(1.0, EXTRA_MAX * sum(weights) / sum(extra)) if any(extra) else 0.0
  raised = [w + share * x for w, x in zip(weights, extra, strict=True)]
  busy = [w * min(1.0, x) for w, x in zip(weights, lengths, strict=True)]
  return raised, mean_norm(busy) / mean_norm(raised)
