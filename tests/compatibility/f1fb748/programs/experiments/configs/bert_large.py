"""The same as `--config=bert_large`; its settings are in the package."""

from diloco_jax.config.builtin.bert_large import get_config

__all__ = ['get_config']
