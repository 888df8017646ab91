"""Settings of the outer optimizer.

They are declared here because importing `algorithm` imports JAX.
"""

import dataclasses

from diloco_jax.options import ADJUSTABLE
from diloco_jax.options import FRACTION
from diloco_jax.options import POSITIVE
from diloco_jax.options import PRESET
from diloco_jax.options import NamesOrImportPath
from diloco_jax.options import setting

RULES = ('nesterov', 'sgd', 'delayed_nesterov', 'heloco', 'adam')


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OuterOptions:
  """The outer optimizer, which updates the global model."""

  rule: str = setting(
    'nesterov',
    'The outer optimizer; `module:fn` names a function from options to an Optax'
    ' transformation.',
    NamesOrImportPath(RULES),
    derived=PRESET,
  )
  lr: float = setting(
    1.0, 'Outer learning rate.', POSITIVE, derived=PRESET, scope=ADJUSTABLE
  )
  momentum: float = setting(
    0.5, 'Outer momentum.', FRACTION, derived=PRESET, scope=ADJUSTABLE
  )
  buffer: int = setting(
    0,
    'Merges between momentum updates of delayed_nesterov; 0 means `islands`.',
    needs='outer.rule=delayed_nesterov',
  )
  share: float = setting(
    0.0,
    'Fraction of the momentum that delayed_nesterov applies in each merge; at'
    ' most 1 / buffer.',
    needs='outer.rule=delayed_nesterov',
  )
  restart_every: int = setting(
    0,
    'Merges between resets of the momentum; 0 means never.',
    needs='outer.momentum or outer.rule=adam',
  )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OuterRuleOptions(OuterOptions):
  """The argument of the function that `outer.rule` names."""

  total_merges: int  # How often each fragment is expected to be merged.
  islands: int = 0  # The rows of `contributions`: all indices that may join.
