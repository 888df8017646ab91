"""The same as `--config=pretrain_tiny`; its settings are in the package."""

from diloco_jax.config.builtin.pretrain_tiny import get_config

__all__ = ['get_config']
