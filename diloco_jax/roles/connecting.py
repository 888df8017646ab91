"""`connect`, which makes an island of a user's own training loop."""

from collections.abc import Callable, Iterator, Mapping, Sequence
import contextlib
import functools
import math
import os
import pathlib
import time
from typing import Any

import jax
import numpy as np

from diloco_jax.algorithm import IslandRule
from diloco_jax.config import conversion
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host import heartbeat
from diloco_jax.host import xla
from diloco_jax.host.clock import RealClock
from diloco_jax.host.fs import locations
from diloco_jax.island.hook import Island
from diloco_jax.island.hook import JoinError
from diloco_jax.island.inner_state import InnerState
from diloco_jax.island.multihost import group
from diloco_jax.island.own_loop import islands
from diloco_jax.island.own_loop import placement
from diloco_jax.island.own_loop.arguments import Arguments
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import client
from diloco_jax.roles import loop_processes
from diloco_jax.roles import recorder
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import invitations
from diloco_jax.runs.method import as_written
from diloco_jax.runs.method import layout
from diloco_jax.runs.method import methods
from diloco_jax.sites import rule_agreement
from diloco_jax.storage import named
from diloco_jax.storage import structure
from diloco_jax.telemetry import logs
from diloco_jax.training import platforms
from diloco_jax.training import validation
from diloco_jax.transport import attachments
from diloco_jax.transport import base as transport

# A lossy download codec may change a tensor by this fraction of its norm.
_CODEC_ERROR_MAX = 0.25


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
    client.open_endpoint(
      access.address, access.credential, options, access.trust
    )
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
  offload: bool = True,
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
    offload: Whether the anchors stay in pinned host memory, which is slower.

  Raises:
    UserError: An argument, the layout or the configuration does not fit.
    JoinError: Joining failed or took too long.
  """
  _check_arguments(params, workdir)
  access = _access(address, token, invite, index)
  config = None if config is None else conversion.resolved(config)
  accept = functools.partial(client.accept, config, code or {}, island_rule)
  lost: list[int] = []
  with jax.set_mesh(None):
    params = jax.tree.map(jax.numpy.asarray, params)
    peers = loop_processes.meet(
      params, distributed, access.credential, timeout_s, lost.append
    )
    options = replicated, peers is not group.ALONE, fixed, island_rule, offload
    given = Arguments(params, extra, state, *options)
    if isinstance(peers, group.Link):
      return loop_processes.follow(peers, given, params, extra, accept)
    with _undoing(peers) as undoing:
      endpoint = undoing.enter_context(_opened(access, config))
      run = accept(client.ask_config(endpoint, address=access.address))
      island = _loop_island(
        run, endpoint, access, given, params, peers, lost, timeout_s
      )
      undoing.callback(island.close)
      _join_loop(island, params, extra, peers, run, timeout_s, workdir)
  return island


def _join_loop(
  island: islands.LoopIsland,
  params: PyTree,
  extra: PyTree,
  peers: group.Peers,
  run: RunConfig,
  timeout_s: float | None,
  workdir: str | os.PathLike[str] | None,
) -> None:
  platforms.check_backend()
  if peers.is_alone:
    island.prefetch()
  with xla.caching_small_programs():
    island.warm_up(params, extra)
  client.join(island, timeout_s)
  if workdir is not None:
    _log_own_loop(island, pathlib.Path(workdir), run)
  _warn_if_replaced(params, island, run)
  island.begin(extra)


@contextlib.contextmanager
def _undoing(peers: group.Peers) -> Iterator[contextlib.ExitStack]:
  """After an error, makes the other processes fail too, and runs the callbacks."""
  undoing = contextlib.ExitStack()
  undoing.callback(peers.close)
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
    raise client.not_admitted(access.address, str(e)) from e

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
  island: Island = client.new_island(
    planned,
    sender,
    params,
    put=group.putter(peers, put, placed.shardings),
    shardings=placed.shardings,
    index=access.island,
    clock=RealClock(),
    setup=client.Setup(
      inner=inner,
      peers=peers,
      placed=placed,
      initial=initial if peers.is_alone else None,
      island_rule=given.island_rule,
      offloads=given.offload,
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
  as_written.check_rule(run, given)
  answer = ''
  if given is not None and run.sync.error_feedback:
    answer = 'the run has sync.error_feedback, which an island rule replaces'
  else:
    with extensions.blamed('connect, island_rule', 'the rule'):
      rule = methods.checked_rule(run, given)
      if rule is not None:
        for specs in map(partition.specs, range(len(partition.sizes))):
          jax.eval_shape(rule.rehearse, specs, specs, specs)
      sketch = rule_agreement.sketch(rule, partition)
    answer = ask(attachments.ISLAND_RULE, sketch)
  if answer:
    raise UserError([Problem('connect, island_rule', '', '', answer)])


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
