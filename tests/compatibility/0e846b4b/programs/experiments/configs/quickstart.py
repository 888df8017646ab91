"""The same as `--config=quickstart`; its settings are in the package."""

from diloco_jax.config.builtin.quickstart import get_config

__all__ = ['get_config']
