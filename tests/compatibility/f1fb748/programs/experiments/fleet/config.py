"""The same as `--config=fleet`; its settings are in the package."""

from diloco_jax.config.builtin.fleet import get_config

__all__ = ['get_config']
