"""A syncer without a model takes that of the first island that connects."""

from collections.abc import Sequence
import pathlib

import jax
import numpy as np

from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.host import host_memory
from diloco_jax.planner import estimate
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.runs.saved_models import seeding
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.sites import collector
from diloco_jax.sites import versions
from diloco_jax.storage import structure
from diloco_jax.telemetry import logs
from diloco_jax.training import validation
from diloco_jax.transport import attachments
from diloco_jax.transport import base as transport


def _check_memory(size: int, needed: int) -> None:
  if needed > (free := host_memory.available_bytes()):
    raise ValueError(
      f'{size:,} parameters need at least {needed / 2**30:.1f} GiB of memory on'
      f' the syncer, which has {free / 2**30:.1f} GiB available'
    )


class _Upload:
  """The model that one island is sending."""

  def __init__(self, run: schema.RunConfig, peer: str, text: str):
    self.peer = peer
    self.shapes, positions = structure.from_json(text)
    validation.check_params(self.shapes, 'params')
    self._like = dict(zip(positions, jax.tree.leaves(self.shapes), strict=True))
    self.size = sum(x.size for x in self._like.values())
    _check_memory(self.size, 8 * self.size)  # Planning an absurd size is slow.
    self.planned = assembly.layout(run, self.shapes)
    _check_memory(self.size, estimate.syncer_bytes(self.planned))
    assembly.check_extensions(run, self.shapes)
    self._values: dict[int, np.ndarray] = {}

  def add(self, text: str, arrays: Sequence[np.ndarray]) -> PyTree:
    """Takes one tensor, and returns the parameters once they are complete."""
    x = collector.unpacked(arrays[0], self._like[int(text)])
    if np.isinf(x).any():
      raise ValueError('an array with infinite values')
    self._values[int(text)] = x.astype(np.float32, copy=False)
    if len(self._values) < len(self._like):
      return None
    return jax.tree.unflatten(
      jax.tree.structure(self.shapes), map(self._values.get, self._like)
    )


def receive(
  run: schema.RunConfig, workdir: pathlib.Path, endpoint: transport.Endpoint
) -> None:
  """Returns once a model is stored in `workdir`."""
  config = m.RunConfig(
    versions.named(serialization.to_json(run)), schema.config_hash(run)
  )
  upload, params = None, None
  while params is None:
    for item in endpoint.receive(0.5):
      is_sender = upload is not None and upload.peer == item.peer
      match item:
        case transport.PeerDown() if is_sender:
          upload = None
        case transport.Delivery(peer, m.AskConfig()):
          endpoint.send(peer, config)
        case transport.Delivery(
          peer, m.Attachment() as x, transport.Payload() as payload
        ):
          answer = attachments.ASK_AGAIN
          try:
            text, arrays = attachments.contents(payload)
            if payload.kind == attachments.TENSORS and (
              is_sender or not upload
            ):
              upload, answer = _Upload(run, peer, text), attachments.SEND_VALUES
            elif payload.kind == attachments.VALUE and upload and is_sender:
              params, answer = upload.add(text, arrays), ''
          except (ValueError, LookupError, UserError) as error:
            upload, answer = None if is_sender else upload, str(error)[:1000]
            logs.tell(logs.WARNING, f"an island's model is refused: {answer!r}")
          endpoint.send(peer, m.Receipt(x.number, answer))
          if params is not None:
            break
  assert upload is not None
  seeding.store(workdir, params)
  serialization.save(upload.planned.run, workdir)
  tensor_list.record(
    run, upload.shapes, workdir
  )  # It marks the model as stored.
  logs.tell('model', f'received a model of {upload.size:,} parameters')
