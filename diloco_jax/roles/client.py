"""From an address to a joined island."""

from collections.abc import Callable, Mapping, Sequence
import dataclasses
import json
import math
import random
import time
from typing import Any
import uuid

from diloco_jax.algorithm import IslandRule
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config import shards
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.config.schema import config_hash
from diloco_jax.config.schema import differing_keys
from diloco_jax.data.provenance import Fingerprint
from diloco_jax.errors import NotAdmittedError
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.clock import Clock
from diloco_jax.island.checkpoints import Restored
from diloco_jax.island.evaluator import Evaluator
from diloco_jax.island.exchange.initial_parameters import InitialParameters
from diloco_jax.island.hook import Island
from diloco_jax.island.hook import JoinError
from diloco_jax.island.inner_state import InnerState
from diloco_jax.island.multihost import group
from diloco_jax.island.own_loop import islands
from diloco_jax.island.own_loop import placement
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import state as island_state
from diloco_jax.pytrees import PyTree
from diloco_jax.roles.recorder import Recorder
from diloco_jax.runs.corpus import data_check
from diloco_jax.runs.method import layout
from diloco_jax.sites import supplies
from diloco_jax.sites import versions
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape_records
from diloco_jax.transport import base as transport
from diloco_jax.transport import grpc
from diloco_jax.transport import grpc_settings
from diloco_jax.transport.several import Several

CONNECT_TIMEOUT_S = 60.0
WAITING_AFTER_S = 5.0  # Then a participant says that it waits, once a minute.


def open_endpoint(
  address: str | Sequence[Callable[[], str]],
  token: str,
  options: transport.TransportOptions,
  trust: transport.Trust | None = None,
) -> transport.Endpoint:
  """A connection to a syncer, made and kept up in the background.

  Args:
    address: HOST:PORT; of several shards those of all, in order, with commas.
      Or for each of them who knows it: asked again at every connection.
    token: of the run.
    options: bounds and times.
    trust: From an invitation, whose credential is then `token`.
  """
  each = address.split(',') if isinstance(address, str) else address
  for one in each:
    grpc_settings.check_proxy(options, one if isinstance(one, str) else '')
  endpoints = [
    grpc.connect(
      one, token, options, rng=random.Random(uuid.uuid4().int), trust=trust
    )
    for one in each
  ]
  return endpoints[0] if len(endpoints) == 1 else Several(endpoints, options)


def ask_config(
  endpoint: transport.Endpoint,
  *,
  address: str,
  given: tuple[tuple[str, str], ...] = (),
  timeout_s: float = CONNECT_TIMEOUT_S,
) -> RunConfig:
  """The configuration of the run at the other end.

  Args:
    endpoint: to a syncer.
    address: for the message.
    given: what this island was told about `run` fields, as (path, JSON).
    timeout_s: for the answer.

  Raises:
    UserError: no syncer answers, the token is refused, a given field differs
      from the run's, or the address is not that of all its shards.
  """
  answer = _ask(endpoint, address, given, timeout_s)
  if isinstance(answer, m.Refusal):
    raise refused(answer.reason, answer.detail)
  assert isinstance(answer, m.RunConfig), answer
  run = versions.read_config(answer.config_json)
  if problems := serialization.check_given(run, given):
    raise UserError(list(problems))
  shards.check_addresses(address, run.sync.shards)
  return run


def ask_fingerprint(
  endpoint: transport.Endpoint, address: str, mine: Fingerprint
) -> Fingerprint | None:
  """Returns the fingerprint of the run's data, if it has one, however late.

  Args:
    endpoint: A new connection to the syncer of shard 0.
    address: Its address, for messages.
    mine: The fingerprint of this island's data.
  """
  given = ((data_check.KEY, mine.to_json()),)
  answer = _ask(endpoint, address, given, math.inf)
  if not isinstance(answer, m.RunConfig):
    return None
  try:
    text = json.loads(answer.config_json)[data_check.KEY]
  except (ValueError, KeyError, TypeError, RecursionError):
    return None
  return Fingerprint.parse(text)


def ask_file(endpoint: transport.Endpoint, address: str, request: str) -> str:
  """Returns the answer of the syncer's `supplies.Supplier`, however late."""
  given = ((supplies.KEY, request),)
  endpoint.send(transport.SYNCER, _request(given))
  while True:  # After a reconnect, an earlier request may be answered again.
    answer = _ask(endpoint, address, given, math.inf)
    if isinstance(answer, m.Refusal):
      raise refused(answer.reason, answer.detail)
    if isinstance(answer, m.RunConfig) and answer.config_hash == request:
      return answer.config_json


def _request(given: tuple[tuple[str, str], ...]) -> m.AskConfig:
  return m.AskConfig(
    m.PROTOCOL_VERSION, (*given, (versions.KEY, versions.own()))
  )


def not_admitted(address: str, why: str) -> UserError:
  """Returns the error for a token or an invitation that was refused."""
  got, fix = why, "ask the run's owner for a new invitation"
  if 'invitation' not in why:
    got = f'the token was refused ({why})' if why else 'the token was refused'
    fix = 'pass --token_file=DIR/token of the run, or an invitation to it'
  return NotAdmittedError([Problem(f'syncer {address}', got, '', fix)])


def _ask(
  endpoint: transport.Endpoint,
  address: str,
  given: tuple[tuple[str, str], ...],
  timeout_s: float,
) -> m.Message:
  deadline = time.monotonic() + timeout_s
  tell_at = time.monotonic() + WAITING_AFTER_S
  while (left := deadline - time.monotonic()) > 0:
    answer = None
    for item in endpoint.receive(min(left, 1.0)):
      if isinstance(item, transport.PeerUp):
        endpoint.send(item.peer, _request(given))
      elif isinstance(item, transport.TokenRefused):
        raise not_admitted(address, endpoint.trouble)
      elif isinstance(item, transport.Delivery):
        answer = item.message
    if answer is not None:
      return answer
    if endpoint.trouble and time.monotonic() > tell_at:
      tell_at = time.monotonic() + 60
      text = (
        f'waiting for the syncer at {address} ({endpoint.trouble}); it may not'
        ' have started yet, or its run may have ended'
      )
      logs.remark('waiting', text)
  raise no_answer(address, timeout_s, endpoint.trouble)


def no_answer(address: str, timeout_s: float, trouble: str) -> UserError:
  """Returns the error for a syncer that was awaited in vain."""
  got = f'no answer within {timeout_s:g} s; {trouble}'.rstrip('; ')
  fix = 'check the address, the port and the firewall'
  return UserError([Problem(f'syncer {address}', got, 'a running syncer', fix)])


def refused(reason: str, detail: str) -> UserError:
  """The syncer would not have this island."""
  return UserError(
    [Problem('joining', reason, 'an island of this run', detail)]
  )


def accept(
  config: RunConfig | None,
  code: Mapping[str, str],
  rule: IslandRule | None,
  run: RunConfig,
) -> RunConfig:
  """Checks a run against the arguments of `connect`, and imports its codecs."""
  if config is not None and config_hash(config) != config_hash(run):
    config = resume.continued(config, run)
  if config is not None and config_hash(config) != config_hash(run):
    raise refused('config_hash', f'other: {differing_keys(config, run)}')
  user_code.trust_given(run, code)
  paths = user_code.named(run, user_code.MESSAGE_SETTINGS)
  if rule is None:
    paths |= user_code.named(run, [user_code.ISLAND_RULE])
  user_code.check_trusted(paths, lambda _: f'code={paths} to connect')
  user_code.load(paths)
  if run.inner.optimizer != 'adamw':
    logs.tell(
      logs.WARNING,
      f"the run's inner.optimizer={run.inner.optimizer} and its settings have"
      ' no effect on your own loop',
    )
  return run


@dataclasses.dataclass(frozen=True, kw_only=True)
class Setup:
  """What a training loop brings to its island besides parameters."""

  samples_per_step: int = 0
  borrows: bool = False  # The loop reads where `Island.turns_to` says.
  data: m.DataSet | None = None
  sources: m.Sources | None = None
  source_keys: tuple[str, ...] = ()
  inner: InnerState | None = None  # None: the loop hands over no inner state.
  restored: Restored | None = None  # The checkpoint that it resumes from.
  journal: Recorder | None = None
  peers: group.Peers = group.ALONE  # The island's other processes.
  placed: placement.Placement | None = None  # Of a user's loop.
  initial: Callable[[], PyTree] | None = None  # Makes the run's first model.
  island_rule: IslandRule | None = None  # In place of the config's.
  offloads: bool = False  # Whether the anchors should leave the accelerators.
  should_leave: Callable[[], str] = str  # These three are those of `Island`.
  on_idle: Callable[[], None] | None = None
  on_complete: Callable[[], None] | None = None


def _own_fields(setup: Setup, inner: InnerState) -> dict[str, Any]:
  own: dict[str, Any] = {'nonce': uuid.uuid4().hex, 'borrows': setup.borrows}
  own |= {'samples_per_step': setup.samples_per_step, 'data': setup.data}
  own |= {'sources': setup.sources, 'source_keys': setup.source_keys}
  return own | {'state_size': inner.size(can_restart=setup.placed is None)}


def new_island(
  planned: layout.Layout,
  endpoint: transport.Endpoint,
  params: Any,
  *,
  put: Callable[[Any], Any],
  shardings: Any,
  index: int = -1,
  clock: Clock | None = None,
  setup: Setup | None = None,
) -> Island:
  """An island that has not joined yet.

  Args:
    planned: layout and settings of the run.
    endpoint: to the syncer.
    params: on the mesh; their structure, and the start values if asked for.
    put: places host parameters on the mesh.
    shardings: of the parameters.
    index: wanted; -1: any.
    clock: of the run.
    setup: None for a plain loop, without inner state or checkpoints.
  """
  setup = setup or Setup()
  restored, journal = setup.restored, setup.journal
  inner = setup.inner or InnerState(None, None, setup.peers)
  own = _own_fields(setup, inner)
  placed = setup.placed
  boundary = layout.make_boundary(
    planned, shardings, setup.island_rule, placed, offloads=setup.offloads
  )
  fragments = layout.make_fragments(planned, boundary, setup.peers)
  fragments.assign(restored.machine.island if restored else max(0, index))
  if restored is None:
    if setup.initial is not None:
      fragments.initial = InitialParameters(planned.partition, setup.initial)
    settings = planned.settings
    if placed:  # The user's loop may end after `steps`.
      settings = dataclasses.replace(settings, shares_budget=False)
    state = island_state.initial(
      settings,
      island=index,
      makes_start=setup.initial is not None,
      keeps_inner_state=inner.value is not None,
      **own,
    )
  else:
    state = island_state.restored(planned.settings, restored.machine, **own)
    fragments.take_up(restored.anchors, restored.memory)
    params = restored.params if restored.on_devices else put(restored.params)
  if journal is not None:
    saved = restored.machine if restored else None
    journal.begin(tape_records.island_fields(state, saved))
  return (islands.LoopIsland if placed else Island)(
    state=state,
    fragments=fragments,
    endpoint=endpoint,
    params=params,
    put=put,
    clock=clock,
    journal=journal,
    tape=journal,
    inner=inner,
    restored=restored is not None,
    should_leave=setup.should_leave,
    on_idle=setup.on_idle,
    on_complete=setup.on_complete,
  )


def make_evaluator(
  planned: layout.Layout,
  endpoint: transport.Endpoint,
  params_like: Any,
  clock: Clock,
) -> Evaluator:
  """A subscriber to Θ."""
  return Evaluator(
    state=island_state.initial(
      planned.settings, nonce=uuid.uuid4().hex, role=m.EVALUATOR
    ),
    fragments=layout.make_fragments(planned),
    endpoint=endpoint,
    params_like=params_like,
    clock=clock,
  )


def join(
  island: Island,
  timeout_s: float | None = None,
  should_leave: Callable[[], str] | None = None,
) -> None:
  """`Island.join`, with a refusal of the syncer as a mistake of the user.

  Raises:
    UserError: the syncer would not have this island.
    JoinError: it took too long, or stopped for another reason.
  """
  try:
    island.join(timeout_s, should_leave)
  except JoinError as e:
    island.close()
    kind, _, detail = island.stop_reason.partition(': ')
    if kind == 'refused':
      reason, _, detail = detail.partition(': ')
      raise refused(reason, detail) from e
    raise
