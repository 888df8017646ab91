"""Compares the data of a participant with the data that its run has recorded.

An island on another machine has no access to the run directory. It therefore
adds its fingerprint to its request for the configuration, and the syncer adds
the recorded one to its answer. The protocol's state machine sees neither.
"""

import contextlib
import dataclasses
import itertools
import json
import pathlib

from diloco_jax.config import model_record
from diloco_jax.config import pretrained
from diloco_jax.config.parent import Parent
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import provenance
from diloco_jax.data.provenance import Fingerprint
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages as m
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape
from diloco_jax.transport import base as transport

KEY = 'data_fingerprint'
DEFAULT_CORPUS = 'the default corpus'


def trained_only_at_sites(workdir: pathlib.Path) -> bool:
  """Returns whether every island of a run has named its own data."""
  path = RunDir(workdir).syncer_tape
  if not path.exists():
    return False
  has_site = False
  # In a run without sites, the recent lines settle the question.
  for line in itertools.chain(
    tape.iterate_recent(path), tape.iterate_tape(path, events=False)
  ):
    if line['kind'] == 'admitted':
      if not (line.get('data') and m.DataSet(*line['data']).is_own):
        return False
      has_site = True
  return has_site


def compare(who: str, mine: Fingerprint, recorded: Fingerprint | None) -> None:
  """Reports other data than the run's, as a warning unless it was asked for."""
  if recorded is None or mine.digest == recorded.digest:
    return
  text = f"{who} reads {mine}, which differs from the run's data, {recorded}"
  if mine.explicit:
    text = f"{who} reads its own data, {mine}, instead of the run's, {recorded}"
  if recorded.explicit:  # The run has no data besides that of its sites.
    text = f'{who} reads {mine}, and another site reads {recorded}'
  if mine.explicit and recorded.explicit:
    text = f'{who} reads its own data, {mine}'
  if mine.explicit:
    logs.remark('data', text)
  else:
    logs.tell(logs.WARNING, text)


def refuse_bytes(model: model_record.Record, mine: Fingerprint) -> None:
  """Raises UserError if text would be bytes for a model that knows other tokens."""
  if mine.has_bytes and (mine.has_ids or model.has_token_ids):
    problem = Problem(
      mine.source,
      'text for a model whose tokenizer is unknown',
      '',
      'name it with data.tokenizer or --tokenizer, or name bytes if the tokens are bytes',
    )
    raise UserError([problem])


def refuse_other_tokens(mine: Fingerprint, theirs: Fingerprint) -> None:
  """Raises UserError if only one of an island and its run reads text as bytes."""
  if (mine.has_bytes and theirs.has_ids) or (mine.has_ids and theirs.has_bytes):
    problem = Problem(
      mine.source,
      'a run that would mix text and token files whose tokenizer is unknown',
      '',
      "name it in the run's data.tokenizer, or name bytes if the tokens are bytes",
    )
    raise UserError([problem])


def check_vocabulary(
  run: RunConfig, workdir: pathlib.Path, mine: Fingerprint, *, is_new: bool
) -> None:
  """Applies `refuse_bytes` to any data that a run has not trained on before."""
  model = model_record.Record()
  if not is_new:
    if not has_changed(workdir, mine):
      return
    model = model_record.read(workdir)
  elif run.branch_from:
    parent = Parent.of(run.branch_from).folder()
    if not has_changed(parent, mine):
      return
    model = model_record.read(parent)
  elif run.init_from:
    source = pretrained.source_run(run.init_from, with_model=False)
    # A published model without a tokenizer has an unknown one.
    model = (
      model_record.read(source[0])
      if source
      else model._replace(has_token_ids=True)
    )
  refuse_bytes(model, mine)


def _note_vocabulary(workdir: pathlib.Path, mine: Fingerprint) -> None:
  if mine.has_ids or mine.has_begin:
    model_record.extend(
      workdir, model_record.Record(0, mine.has_ids, mine.has_begin)
    )


def has_changed(workdir: pathlib.Path, mine: Fingerprint) -> bool:
  """Returns whether a run has recorded other data."""
  recorded = provenance.fingerprint(RunDir(workdir).provenance)
  return recorded is not None and recorded.digest != mine.digest


def warn_of_change(workdir: pathlib.Path, mine: Fingerprint) -> None:
  if has_changed(workdir, mine):
    recorded = provenance.fingerprint(RunDir(workdir).provenance)
    logs.tell(
      logs.WARNING,
      f'the data has changed since this run last trained: it was {recorded} '
      f'and is now {mine}. Held-out losses are not comparable, and a source '
      'with other training rows is read from its start',
    )


def check_resume(workdir: pathlib.Path, mine: Fingerprint) -> None:
  """Records the data of a run that starts, and warns if it has changed."""
  warn_of_change(workdir, mine)
  provenance.record_fingerprint(RunDir(workdir).provenance, mine)
  _note_vocabulary(workdir, mine)


def of_run(workdir: pathlib.Path, offered: Fingerprint) -> Fingerprint | None:
  """Returns the run's fingerprint.

  A run whose launcher reads no data takes that of its first island. An island
  with its own source only stands in until one with the run's source comes.
  """
  folder = RunDir(workdir).provenance
  recorded = provenance.fingerprint(folder)
  is_runs = not offered.explicit and offered.source != DEFAULT_CORPUS
  if offered.explicit and offered.source == DEFAULT_CORPUS:
    return recorded  # A site has forgotten its data, and will be refused.
  if recorded is None or (recorded.explicit and is_runs):
    with contextlib.suppress(OSError):  # A full disk must not stop the run.
      provenance.record_fingerprint(folder, offered)
      _note_vocabulary(workdir, offered)
  return recorded


class AnsweringEndpoint(transport.Wrapper):
  """A syncer's endpoint that exchanges fingerprints with joining islands."""

  def __init__(self, inner: transport.Endpoint, workdir: pathlib.Path) -> None:
    super().__init__(inner)
    self._workdir = workdir
    self._answers: dict[str, Fingerprint] = {}  # By connected peer.

  def _on_receive(self, item: transport.Incoming) -> transport.Incoming:
    match item:
      case transport.PeerDown(peer):
        self._answers.pop(peer, None)
      case transport.Delivery(peer, m.AskConfig(given=given)):
        offered = Fingerprint.parse(dict(given).get(KEY, ''))
        if offered and (recorded := of_run(self._workdir, offered)):
          self._answers[peer] = recorded
          compare('a joining island', offered, recorded)
    return item

  def _on_send(self, peer: str, message: m.Message) -> m.Message:
    if isinstance(message, m.RunConfig) and peer in self._answers:
      tree = json.loads(message.config_json)
      tree[KEY] = self._answers.pop(peer).to_json()
      return dataclasses.replace(message, config_json=json.dumps(tree))
    return message
