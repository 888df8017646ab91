"""The same as `--config=lm_1b`; its settings are in the package."""

from diloco_jax.config.builtin.lm_1b import get_config

__all__ = ['get_config']
