"""From an address to a joined island."""

from collections.abc import Callable, Iterator, Mapping, Sequence
import contextlib
import dataclasses
import functools
import json
import math
import os
import pathlib
import random
import time
from typing import Any
import uuid

import jax
import numpy as np

from diloco_jax.algorithm import IslandRule
from diloco_jax.config import conversion
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config import shards
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.config.schema import config_hash
from diloco_jax.config.schema import differing_keys
from diloco_jax.data.provenance import Fingerprint
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host import heartbeat
from diloco_jax.host import xla
from diloco_jax.host.clock import Clock
from diloco_jax.host.clock import RealClock
from diloco_jax.host.fs import locations
from diloco_jax.island.checkpoints import Restored
from diloco_jax.island.evaluator import Evaluator
from diloco_jax.island.exchange.initial_parameters import InitialParameters
from diloco_jax.island.hook import Island
from diloco_jax.island.hook import JoinError
from diloco_jax.island.inner_state import InnerState
from diloco_jax.island.multihost import group
from diloco_jax.island.own_loop import islands
from diloco_jax.island.own_loop import placement
from diloco_jax.island.own_loop.arguments import Arguments
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import state as island_state
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import loop_processes
from diloco_jax.roles import recorder
from diloco_jax.roles.recorder import Recorder
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs.corpus import data_check
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import invitations
from diloco_jax.runs.method import layout
from diloco_jax.runs.method import methods
from diloco_jax.sites import rule_agreement
from diloco_jax.sites import supplies
from diloco_jax.sites import versions
from diloco_jax.storage import named
from diloco_jax.storage import structure
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape_records
from diloco_jax.training import platforms
from diloco_jax.training import validation
from diloco_jax.transport import attachments
from diloco_jax.transport import base as transport
from diloco_jax.transport import grpc
from diloco_jax.transport import grpc_settings
from diloco_jax.transport.several import Several

CONNECT_TIMEOUT_S = 60.0
WAITING_AFTER_S = 5.0  # Then a participant says that it waits, once a minute.
# A lossy download codec may change a tensor by this fraction of its norm.
_CODEC_ERROR_MAX = 0.25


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
  return UserError([Problem(f'syncer {address}', got, '', fix)])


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
  raise UserError(
    [
      Problem(
        f'syncer {address}',
        f'no answer within {timeout_s:g} s; {endpoint.trouble}'.rstrip('; '),
        'a running syncer',
        'check the address, the port and the firewall',
      )
    ]
  )


def refused(reason: str, detail: str) -> UserError:
  """The syncer would not have this island."""
  return UserError(
    [Problem('joining', reason, 'an island of this run', detail)]
  )


def _accept(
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
  paths = user_code.named(run, user_code.CODEC_SETTINGS)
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
  shardings: Any = None,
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
  fragments = layout.make_fragments(
    planned, shardings, setup.peers, setup.island_rule
  )
  if placed := setup.placed:
    fragments.strategy.wrap(
      lambda x: placement.PlacedBoundary(x, placed), placed.shapes
    )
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


def _check_arguments(
  params: PyTree, workdir: str | os.PathLike[str] | None
) -> None:
  locations.require_local(workdir or '', 'workdir')
  platforms.warn_of_missing_extras()
  validation.check_params(params, 'connect, params')
  if text := validation.low_precision_warning(params):
    logs.tell(logs.WARNING, text)


def _access(
  address: str, token: str, invite: str | os.PathLike[str], index: int
) -> invitations.Access:
  if token if invite else not address:
    expected = 'an invitation, or an address and a token'
    got = 'both' if invite else 'neither'
    raise UserError([Problem('connect', got, expected, '')])
  if invite:
    return invitations.read(invite, address, index)
  return invitations.Access(address, token, '', index)


def _opened(
  access: invitations.Access, config: RunConfig | None
) -> contextlib.closing[transport.Endpoint]:
  options = config.launch.transport if config else transport.TransportOptions()
  return contextlib.closing(
    open_endpoint(access.address, access.credential, options, access.trust)
  )


def connect(
  address: str = '',
  params: Any = None,
  *,
  token: str = '',
  invite: str | os.PathLike[str] = '',
  config: conversion.AnyConfig | None = None,
  code: Mapping[str, str] | None = None,
  extra: Any = None,
  index: int = -1,
  timeout_s: float | None = None,
  workdir: str | os.PathLike[str] | None = None,
  state: PyTree = None,
  replicated: bool | None = None,
  distributed: bool | None = None,
  fixed: Sequence[str] | None = None,
  island_rule: IslandRule | None = None,
) -> islands.LoopIsland | islands.LoopFollower:
  """Joins a run from your own loop, and returns an island once training starts.

  >>> island = diloco_jax.connect(address, params, token=token)
  >>> while not island.should_stop:
  ...   params = island.step(train_step(island.params), tokens=8)

  Args:
    address: The syncer's HOST:PORT, or those of all its shards with commas.
    params: Your parameters. Continue with `island.params`, which are the run's.
    token: The contents of DIR/token.
    invite: An invitation's file, in place of `address`, `token` and `index`.
    config: Settings that must match the syncer's; by default, the syncer's.
    code: The import paths of the run's own codecs and rule, by setting.
    extra: Optimizer state. After a late join, `island.extra` is a peer's.
    index: The island index; -1 takes any free one.
    timeout_s: The time limit for joining; by default, there is none.
    workdir: Receives the island's metrics; None logs nothing.
    state: The model state, such as BatchNorm statistics, for `load`.
    replicated: Whether the arrays have a leading device axis, as for `pmap`.
    distributed: Whether all processes of `jax.distributed` are this island.
    fixed: Paths in `extra` of copies of the parameters that must never move.
    island_rule: What the island sends and how it adopts, as on all others.

  Raises:
    UserError: An argument, the layout or the configuration does not fit.
    JoinError: Joining failed or took too long.
  """
  _check_arguments(params, workdir)
  access = _access(address, token, invite, index)
  config = None if config is None else conversion.resolved(config)
  accept = functools.partial(_accept, config, code or {}, island_rule)
  lost: list[int] = []
  with jax.set_mesh(None):
    params = jax.tree.map(jax.numpy.asarray, params)
    peers = loop_processes.meet(
      params, distributed, access.credential, timeout_s, lost.append
    )
    options = replicated, peers is not group.ALONE, fixed, island_rule
    given = Arguments(params, extra, state, *options)
    if isinstance(peers, group.Link):
      return loop_processes.follow(peers, given, params, extra, accept)
    with _undoing(peers) as undoing:
      endpoint = undoing.enter_context(_opened(access, config))
      run = accept(ask_config(endpoint, address=access.address))
      island = _loop_island(
        run, endpoint, access, given, params, peers, lost, timeout_s
      )
      undoing.callback(island.close)
      _warm_up(island, params, extra, peers)
      _join_loop(island, params, extra, run, timeout_s, workdir)
  return island


def _join_loop(
  island: islands.LoopIsland,
  params: PyTree,
  extra: PyTree,
  run: RunConfig,
  timeout_s: float | None,
  workdir: str | os.PathLike[str] | None,
) -> None:
  join(island, timeout_s)
  if workdir is not None:
    _log_own_loop(island, pathlib.Path(workdir), run)
  _warn_if_replaced(params, island, run)
  island.begin(extra)


@contextlib.contextmanager
def _undoing(peers: group.Peers) -> Iterator[contextlib.ExitStack]:
  """After an error, makes the other processes fail too, and runs the callbacks."""
  undoing = contextlib.ExitStack()
  try:
    yield undoing
  except BaseException as error:
    with undoing:
      peers.order('fail', error=str(error))
      raise


def _loop_island(
  run: RunConfig,
  endpoint: transport.Endpoint,
  access: invitations.Access,
  given: Arguments,
  params: PyTree,
  peers: group.Peers,
  lost: Sequence[int],  # It grows by the island's processes that end.
  timeout_s: float | None,
) -> islands.LoopIsland:
  """Returns the island of a loop whose model the syncer has accepted."""
  placed = given.params
  sender = attachments.Sender(endpoint)
  peers.order('config', config=serialization.to_json(run))
  until = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
  wait = logs.Wait()
  try:
    with heartbeat.repeated(
      lambda: wait.explain('the syncer to receive and load the model'), 1.0
    ):
      ask = functools.partial(sender.ask, access.island, until=until)
      _offer(ask, placed, params, peers)
      planned = layout.layout(run, placed.shapes)
      _agree_on_rule(ask, planned, given.island_rule)
  except TimeoutError as e:
    raise JoinError(f'could not join within {timeout_s:g} s') from e
  except ConnectionRefusedError as e:
    raise not_admitted(access.address, str(e)) from e

  def put(host: PyTree) -> PyTree:
    return placed.from_host(host, island.params)

  def initial() -> PyTree:
    return jax.device_get(placed.inward(params))

  inner = InnerState(
    given.extra.shapes,
    None,
    peers,
    lambda x: given.extra.inward(given.copies.refreshed(x, island.params)),
  )
  island: Island = new_island(
    planned,
    sender,
    params,
    put=group.putter(peers, put, placed.shardings),
    shardings=placed.shardings,
    index=access.island,
    clock=RealClock(),
    setup=Setup(
      inner=inner,
      peers=peers,
      placed=placed,
      initial=initial if peers.is_alone else None,
      island_rule=given.island_rule,
      should_leave=lambda: f'process {lost[0]} has ended' if lost else '',
    ),
  )
  assert isinstance(island, islands.LoopIsland)
  island.attach(given, peers, sender, run.checkpoint.every_s)
  return island


def _offer(
  ask: Callable[..., str],
  placed: placement.Placement,
  params: PyTree,
  peers: group.Peers,
) -> None:
  """Compares the model with the run's, or sends it if the run has none."""
  while answer := ask(attachments.TENSORS, structure.to_json(placed.shapes)):
    if answer == attachments.SEND_VALUES:
      ticket = peers.order(islands.SHOW_PARAMS)
      for k, (name, x) in enumerate(named.named(placed.inward(params)).items()):
        if answer := ask(
          attachments.VALUE, str(k), [peers.fetch(ticket, name, x)]
        ):
          break
      peers.drop(ticket)
    if answer not in ('', attachments.ASK_AGAIN):
      raise UserError([Problem('connect, params', '', '', answer)])
    time.sleep(0.2)


def _agree_on_rule(
  ask: Callable[..., str], planned: layout.Layout, given: IslandRule | None
) -> None:
  """Raises UserError unless the loop's island rule works and is the run's."""
  run, partition = planned.run, planned.partition
  answer = ''
  if given is not None and run.sync.error_feedback:
    answer = 'the run has sync.error_feedback, which an island rule replaces'
  else:
    with extensions.blamed('connect, island_rule', 'the rule'):
      rule = methods.checked_rule(run, given)
      for specs in (
        map(partition.specs, range(len(partition.sizes))) if rule else ()
      ):
        jax.eval_shape(rule.rehearse, specs, specs, specs)
      sketch = rule_agreement.sketch(rule, partition)
    answer = ask(attachments.ISLAND_RULE, sketch)
  if answer:
    raise UserError([Problem('connect, island_rule', '', '', answer)])


def _warm_up(
  island: Island, params: PyTree, extra: PyTree, peers: group.Peers
) -> None:
  platforms.check_backend()
  if peers.is_alone:
    island.prefetch()
  with xla.caching_small_programs():
    island.warm_up(params, extra)


def _warn_if_replaced(params: PyTree, island: Island, run: RunConfig) -> None:
  if island.should_stop:
    return
  tolerance = 0.0 if run.sync.download == 'f32' else _CODEC_ERROR_MAX

  def differs(ours: jax.Array, theirs: jax.Array) -> bool:
    x, y = (
      np.asarray(z.addressable_shards[0].data, np.float32)
      for z in (ours, theirs)
    )
    return not np.linalg.norm(x - y) <= tolerance * np.linalg.norm(x)

  if not any(map(differs, *map(jax.tree.leaves, (params, island.params)))):
    return
  if island.entry == m.FRESH:
    which = (
      "the syncer's initial ones; to start a run from yours, such as"
      ' pretrained weights, connect first to a syncer with --config=connect, or'
      ' pass them to diloco_jax.launch.serve as params'
    )
  else:
    which = 'the current ones of the run, which is already in progress'
  if island.extra is None:
    which += (
      '. Create the optimizer state from island.params, or pass it as extra'
    )
  logs.tell(logs.WARNING, f'connect has replaced your parameters with {which}')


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


def _log_own_loop(
  island: Island, workdir: pathlib.Path, run: RunConfig
) -> None:
  """Makes a joined island log to `workdir`, by the run's clock if it is there.

  Raises:
    UserError: The directory cannot be written to.
  """
  try:
    writer = recorder.open_metrics(
      workdir, island_name(island.index), run.metrics.tensorboard
    )
  except OSError as e:
    got, expected = e.strerror or str(e), 'a writable directory'
    raise UserError([Problem(f'workdir={workdir}', got, expected, '')]) from e
  is_run = RunDir(workdir).started.exists()
  clock = discovery.clock(workdir).now if is_run else None
  island.log_to(writer, clock, brief=run.metrics.brief)
