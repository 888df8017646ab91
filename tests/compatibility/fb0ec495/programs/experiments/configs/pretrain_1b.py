"""The same as `--config=pretrain_1b`; its settings are in the package."""

from diloco_jax.config.builtin.pretrain_1b import get_config

__all__ = ['get_config']
