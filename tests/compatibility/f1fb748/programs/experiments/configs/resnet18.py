"""The same as `--config=resnet18`; its settings are in the package."""

from diloco_jax.config.builtin.resnet18 import get_config

__all__ = ['get_config']
