"""The same as `--config=bert_base`; its settings are in the package."""

from diloco_jax.config.builtin.bert_base import get_config

__all__ = ['get_config']
