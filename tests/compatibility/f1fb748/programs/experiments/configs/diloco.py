"""The same as `--config=diloco`; its settings are in the package."""

from diloco_jax.config.builtin.diloco import get_config

__all__ = ['get_config']
