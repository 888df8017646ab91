"""The weight of a contribution in a merge (rule 4)."""


def token_weight(tokens: float, steps: float) -> float:
  """Weight of one contribution: quantity times quality.

  w = tokens^2 / steps = tokens x (tokens / steps), where tokens -> c_tokens
  and steps -> c_steps since the fragment's anchor; 0 where steps is 0.

  Reference: Decoupled DiLoCo (arXiv 2604.21428), section 3.2.
  """
  return tokens * tokens / steps if steps > 0 else 0.0
