"""The same as `--config=bert_tiny`; its settings are in the package."""

from diloco_jax.config.builtin.bert_tiny import get_config

__all__ = ['get_config']
