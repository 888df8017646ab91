"""The table of the optional modules that the core may call.

The core imports none of them. It writes `features.tokenizer.load(...)`, which imports
the module on first use, so a run loads only the features that it has asked for. The
test of the layers counts each such use as an import.
"""

import importlib
from typing import TYPE_CHECKING

MODULES = {
  # Object stores.
  'bucket_archive': 'bucket.archive',
  'bucket_reading': 'bucket.reading',
  'bucket_staging': 'bucket.staging',
  'bucket_tokens': 'bucket.tokens',
  'bucket_writing': 'bucket.writing',
  # Connections between processes.
  'client': 'roles.client',
  'listening': 'runs.directory.listening',
  # Built-in and pretrained models.
  'architecture': 'models.pretrained.architecture',
  'attention': 'models.attention',
  'kernel_check': 'models.kernel_check',
  'peft_format': 'models.pretrained.peft_format',
  'untrained': 'models.pretrained.untrained',
  'weights': 'models.pretrained.weights',
  # Text.
  'chat_dialect': 'data.text.chat_dialect',
  'chat_template': 'data.text.chat_template',
  'text_task': 'tasks.text',
  'tokenizer': 'data.text.tokenizer',
}
__all__ = [
  'architecture',
  'attention',
  'bucket_archive',
  'bucket_reading',
  'bucket_staging',
  'bucket_tokens',
  'bucket_writing',
  'chat_dialect',
  'chat_template',
  'client',
  'kernel_check',
  'listening',
  'peft_format',
  'text_task',
  'tokenizer',
  'untrained',
  'weights',
]

if TYPE_CHECKING:
  from diloco_jax.bucket import archive as bucket_archive
  from diloco_jax.bucket import reading as bucket_reading
  from diloco_jax.bucket import staging as bucket_staging
  from diloco_jax.bucket import tokens as bucket_tokens
  from diloco_jax.bucket import writing as bucket_writing
  from diloco_jax.data.text import chat_dialect as chat_dialect
  from diloco_jax.data.text import chat_template as chat_template
  from diloco_jax.data.text import tokenizer as tokenizer
  from diloco_jax.models import attention as attention
  from diloco_jax.models import kernel_check as kernel_check
  from diloco_jax.models.pretrained import architecture as architecture
  from diloco_jax.models.pretrained import peft_format as peft_format
  from diloco_jax.models.pretrained import untrained as untrained
  from diloco_jax.models.pretrained import weights as weights
  from diloco_jax.roles import client as client
  from diloco_jax.runs.directory import listening as listening
  from diloco_jax.tasks import text as text_task
else:

  def __getattr__(name: str) -> object:
    if name not in MODULES:
      raise AttributeError(f'module {__name__!r} has no attribute {name!r}')
    return importlib.import_module(f'diloco_jax.{MODULES[name]}')
