"""The same as `--config=resnet18_digits`; its settings are in the package."""

from diloco_jax.config.builtin.resnet18_digits import get_config

__all__ = ['get_config']
