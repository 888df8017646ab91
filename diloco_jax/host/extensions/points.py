"""The settings that may name the user's code."""

# The positional parameters that the callable of each setting must accept.
PARAMETERS: dict[str, tuple[str, ...]] = {
  'task': ('config',),
  'method': ('setup',),
  'inner.optimizer': ('options',),
  'outer.rule': ('options',),
  'sync.merge': ('deltas', 'weights'),
  'sync.upload': (),
  'sync.download': (),
  'sync.island_rule': ('config',),
  'sync.upload_filter': ('path', 'island', 'islands'),
  'metrics.callback': ('config',),
}


def is_optimizer(value: object) -> bool:
  """Returns whether it is an Optax transformation, or a wrapper like MultiSteps."""
  has_both = all(callable(getattr(value, x, None)) for x in ('init', 'update'))
  return has_both and not isinstance(value, type)
