"""The same as `--config=data_parallel`; its settings are in the package."""

from diloco_jax.config.builtin.data_parallel import get_config

__all__ = ['get_config']
