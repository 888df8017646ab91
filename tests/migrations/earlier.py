"""Writes a configuration as an earlier release would have stored it."""

from diloco_jax.config import schema
from diloco_jax.config import serialization


def tree(run, revision, settings=()):
  flat = schema.flatten(schema.to_tree(run))
  flat = {k: x for k, x in flat.items() if not k.startswith('migrated.')}
  del flat['inner.lr_reason']
  retired = {
    'sync.revision': revision,
    'sync.preemptible': True,
    'sync.adaptive_timeouts': True,
    'inner.fixed_references': True,
  }
  return schema.unflatten(flat | retired | dict(settings))


def loaded(run, revision, settings=()):
  """Returns what today's release reads from such a configuration."""
  return serialization.from_stored(tree(run, revision, settings))
