"""The same as `--config=muloco`; its settings are in the package."""

from diloco_jax.config.builtin.muloco import get_config

__all__ = ['get_config']
