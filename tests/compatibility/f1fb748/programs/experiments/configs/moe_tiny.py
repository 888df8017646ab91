"""The same as `--config=moe_tiny`; its settings are in the package."""

from diloco_jax.config.builtin.moe_tiny import get_config

__all__ = ['get_config']
