"""The same as `--config=muon_int4`; its settings are in the package."""

from diloco_jax.config.builtin.muon_int4 import get_config

__all__ = ['get_config']
