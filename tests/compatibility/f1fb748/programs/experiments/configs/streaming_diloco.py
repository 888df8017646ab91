"""The same as `--config=streaming_diloco`; its settings are in the package."""

from diloco_jax.config.builtin.streaming_diloco import get_config

__all__ = ['get_config']
