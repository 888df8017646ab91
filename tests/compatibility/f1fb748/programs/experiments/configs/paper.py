"""The same as `--config=paper`; its settings are in the package."""

from diloco_jax.config.builtin.paper import get_config

__all__ = ['get_config']
