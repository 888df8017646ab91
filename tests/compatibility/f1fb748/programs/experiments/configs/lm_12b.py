"""The same as `--config=lm_12b`; its settings are in the package."""

from diloco_jax.config.builtin.lm_12b import get_config

__all__ = ['get_config']
