"""The same as `--config=pretrain_1b_gpu`; its settings are in the package."""

from diloco_jax.config.builtin.pretrain_1b_gpu import get_config

__all__ = ['get_config']
