"""The same as `--config=async_diloco`; its settings are in the package."""

from diloco_jax.config.builtin.async_diloco import get_config

__all__ = ['get_config']
