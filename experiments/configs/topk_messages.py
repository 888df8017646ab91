"""The same as `--config=topk_messages`; its settings are in the package."""

from diloco_jax.config.builtin.topk_messages import get_config

__all__ = ['get_config']
