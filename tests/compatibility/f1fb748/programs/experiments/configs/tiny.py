"""The same as `--config=tiny`; its settings are in the package."""

from diloco_jax.config.builtin.tiny import get_config

__all__ = ['get_config']
