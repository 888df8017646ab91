"""Derives what the model record would say for a run of version 0.6.0 or earlier."""

import contextlib

from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations


def has_token_ids(run: RunConfig, data: options.DataOptions) -> bool:
  """Looks at the data of an older run, as far as it is on this machine."""
  # These import NumPy.
  from diloco_jax.data.text import inputs
  from diloco_jax.data.text.inputs import layouts
  from diloco_jax.data.text.token_cache import prepared

  def is_token_ids(path: str) -> bool:
    if not locations.is_url(path):
      with contextlib.suppress(UserError):
        if made := prepared.stored(prepared.root_of(path)):
          return not made.tokenizer
        listing = inputs.find(path, knows_layouts=False)
        return any(layouts.is_token_file(x.name) for x in listing.train)
    from diloco_jax.data.text import tokenizer

    has_more_than_bytes = getattr(run.model, 'vocab', 0) > tokenizer.Bytes.size
    return layouts.is_token_file(path) or has_more_than_bytes

  if data.tokenizer or not data.reading.uses_token_cache:
    return False
  paths = (x.options.path for x in options.sources(data))
  return any(is_token_ids(x) for x in paths if x)
