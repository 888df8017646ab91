"""The same as `--config=isotropic_merge`; its settings are in the package."""

from diloco_jax.config.builtin.isotropic_merge import get_config

__all__ = ['get_config']
