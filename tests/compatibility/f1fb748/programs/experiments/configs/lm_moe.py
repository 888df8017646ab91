"""The same as `--config=lm_moe`; its settings are in the package."""

from diloco_jax.config.builtin.lm_moe import get_config

__all__ = ['get_config']
