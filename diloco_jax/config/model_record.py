"""What a run's model was trained for, beyond the settings of that run.

A model passes through resumes, branches and `init_from`, and each stage has only
its own settings. So every run directory has a record, which a stage starts from
that of the stage before it and extends. Where it is missing,
it is derived from its settings, its data and its ancestors.
"""

import json
import pathlib
import re
from typing import NamedTuple

from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options
from diloco_jax.data import provenance
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import locations
from diloco_jax.migrations import model_records
from diloco_jax.run_dir import RunDir

_ANCESTORS_MAX = 64


class Record(NamedTuple):
  """The facts about a model that outlast a stage.

  Attributes:
    context: The longest sequence that any stage has trained on, in tokens.
    has_token_ids: Whether a stage has trained on token files without naming
      their tokenizer. Its vocabulary is then unknown until one is named.
    has_begin: Whether its token files had the begin token of their tokenizer.
  """

  context: int = 0
  has_token_ids: bool = False
  has_begin: bool = False

  def joined(self, other: 'Record') -> 'Record':
    return Record(
      max(self.context, other.context),
      self.has_token_ids or other.has_token_ids,
      self.has_begin or other.has_begin,
    )


def _stored(workdir: pathlib.Path) -> Record | None:
  try:
    fields = json.loads(RunDir(workdir).model_record.read_bytes())
    return Record(
      int(fields['context']),
      bool(fields['has_token_ids']),
      bool(fields.get('has_begin')),
    )
  except (OSError, ValueError, LookupError, TypeError):
    return None


def read(workdir: pathlib.Path, ancestors_max: int = _ANCESTORS_MAX) -> Record:
  """Returns the record of a run directory, or an empty one if it has no run."""
  if (found := _stored(workdir)) is not None:
    return found
  try:
    run = serialization.load(workdir)
  except (UserError, OSError):
    return Record()
  data = provenance.located(RunDir(workdir).provenance, run.data)
  if not isinstance(data, options.DataOptions):
    return Record()
  found = Record(data.sequence, model_records.has_token_ids(run, data))
  source = re.sub(r'@(\d+|best)$', '', run.branch_from or run.init_from)
  if source and ancestors_max and not locations.is_url(source):
    found = found.joined(read(pathlib.Path(source), ancestors_max - 1))
  return found


def extend(workdir: pathlib.Path, more: Record) -> None:
  """Adds to the record of a run directory."""
  stored = _stored(workdir)
  record = (stored or read(workdir)).joined(more)
  if record != (stored or Record()):
    text = json.dumps(record._asdict())
    disk.write_atomic(RunDir(workdir).model_record, f'{text}\n')


def of_stage(run: RunConfig) -> Record:
  """Returns what the settings of a stage add. Its data may add more."""
  return Record(getattr(run.data, 'sequence', 0))


def lacks_tokenizer(workdir: pathlib.Path, name: str) -> bool:
  """Returns whether a model's vocabulary is unknown with this `data.tokenizer`."""
  return not name and read(workdir).has_token_ids


def can_name_tokenizer(workdir: pathlib.Path, recorded: str, name: str) -> bool:
  """Returns whether a run without `data.tokenizer` may be given this one."""
  if recorded or not name:
    return False
  from diloco_jax.data.text import tokenizer

  return tokenizer.is_bytes(name) or read(workdir).has_token_ids
