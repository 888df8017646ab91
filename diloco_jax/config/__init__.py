"""Settings: their defaults, validation, presets and stored form."""

from diloco_jax.config.builder import check
from diloco_jax.config.builder import default_config
from diloco_jax.config.builder import leaf_types
from diloco_jax.config.builder import protocol_settings
from diloco_jax.config.builder import resolve
from diloco_jax.config.builder import resolve_layout
from diloco_jax.config.schema import Flat
from diloco_jax.config.schema import RunConfig

Section = Flat  # Its keys are the fields of one section.

__all__ = [
  'Flat',
  'RunConfig',
  'Section',
  'check',
  'default_config',
  'leaf_types',
  'protocol_settings',
  'resolve',
  'resolve_layout',
]
