"""Points a run with many islands to the recipe that gains the most from them."""

from diloco_jax.config import presets
from diloco_jax.config import tasks
from diloco_jax.config.schema import RunConfig

MANY_ISLANDS = (
  16  # In experiments/studies/scaling, AdamW gains little from more.
)


def advice(run: RunConfig) -> str:
  """Returns a hint for a run that may not benefit from its islands, or ''."""
  has_the_defaults = (
    run.preset == presets.DECOUPLED_DILOCO
    and run.inner.optimizer == 'adamw'
    and run.task == tasks.LANGUAGE_MODEL
  )
  if run.island_count < MANY_ISLANDS or not has_the_defaults or run.init_from:
    return ''
  return (
    f'with AdamW, a small model gained almost nothing beyond {MANY_ISLANDS}'
    ' islands. method=decoupled_muloco, whose settings pretrain_1b, pretrain_1b_gpu'
    ' and pretrain_tiny also have, reached a much lower held-out loss; see'
    ' docs/pretraining.md'
  )
