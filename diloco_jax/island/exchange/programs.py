"""Compiles `algorithm.exchange` for one fragment on an island's devices.

A program takes and returns *groups* of arrays, whose keys are positions instead of
names. So fragments of equal shapes share their compilations, unless a user's rule may
read the names, and every group can travel between the hosts of an island.

The programs also take a fragment's slices out of their tensors and put them back; see
`views`.
"""

from collections.abc import Iterable, Iterator, Mapping
import dataclasses
import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding
from jax.sharding import Sharding
from jax.typing import ArrayLike
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import exchange
from diloco_jax.algorithm import quantize
from diloco_jax.algorithm.uploads import Selection
from diloco_jax.algorithm.uploads import Uploads
from diloco_jax.island.exchange.views import Arrays
from diloco_jax.island.exchange.views import Local
from diloco_jax.island.exchange.views import Location
from diloco_jax.island.exchange.views import Starts
from diloco_jax.island.exchange.views import View
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named

Group = dict[str, jax.Array]
Groups = dict[str, Group]
Shapes = dict[str, jax.ShapeDtypeStruct]

ANCHOR, NEW = 'anchor', 'new'  # Global values in float32.
RULE, CODEC = 'rule', 'codec'  # The states of the rule and of the upload codec.
WIRE, DELTA = 'wire', 'delta'  # A contribution's message and pseudo-gradient.
BROADCAST = 'broadcast'  # Its encoded arrays.
CHECKS = (
  'checks'  # It has one array: a sum of squares, and whether all is finite.
)
STATE = 'state'  # The paths of both states begin with this.
MERGE = (
  ANCHOR,
  NEW,
  WIRE,
  DELTA,
)  # What `receive` may read besides the rule's state.
BY_RULE = (
  'by_rule'  # The run's own adoption, beside the built-in ones that it names.
)


def group[T](kind: str, arrays: Iterable[T]) -> dict[str, T]:
  """Returns arrays under keys that sort by position."""
  return {f'{kind}{k:09d}': x for k, x in enumerate(arrays)}


def replicated(given: Sharding) -> Sharding:
  is_named = isinstance(given, NamedSharding)
  return given.update(spec=jax.P()) if is_named else given  # type: ignore[attr-defined]


def by_rows(shape: tuple[int, ...], given: Sharding) -> Sharding:
  """Gives each device a contiguous part of a tensor, where its rows divide.

  The codecs' blocks follow the order in memory, so none of them then spans two
  devices. Axes that already split the rows come first, to keep data in place.
  """
  if not isinstance(given, NamedSharding) or (devices := given.mesh.size) == 1:
    return given
  if math.prod(shape) < quantize.BLOCK * devices or shape[0] % devices:
    return given
  used = jax.tree.leaves(tuple(given.spec))
  axes = tuple(dict.fromkeys([*used, *given.mesh.axis_names]))
  return given.update(spec=jax.P(axes))


class Design(NamedTuple):
  """What the programs of all fragments have in common.

  Attributes:
    arithmetic: The rule and the upload codec.
    download: The codec of broadcasts.
    is_simulated: Whether the syncer takes each message from the devices. Every device
      then has all of it and its norm, and the anchors lie as the parameters do.
    uploads: What each island uploads, if the run has an upload filter.
  """

  arithmetic: exchange.Arithmetic
  download: str | A.Codec = 'f32'
  is_simulated: bool = False
  uploads: Uploads | None = None

  def of(self, fragment: int, island: int) -> 'Design':
    """Returns the design with the selection of one island."""
    if self.uploads is None:
      return self
    selection = self.uploads.selection(fragment, island)
    return self._replace(
      arithmetic=dataclasses.replace(self.arithmetic, selection=selection)
    )


class Programs:
  """The programs of a fragment.

  Attributes:
    shapes: The shapes and shardings of each kind of group.
  """

  def __init__(
    self,
    design: Design,
    names: tuple[str, ...],
    view: View,
  ) -> None:
    """Compiles nothing yet. `names` is sorted."""
    self._design, self._arithmetic, self._names = (
      design,
      design.arithmetic,
      names,
    )
    self._view = view
    self._whole = replicated(view.values[0].sharding)
    self.shapes = self._shapes(view.values)
    self._where = jax.tree.map(lambda x: x.sharding, self.shapes)
    own = self._shardings
    local = jax.tree.map(lambda x: x.sharding, view.shapes)
    self.start = jax.jit(self._start, out_shardings=own(RULE, CODEC))
    self.send = jax.jit(
      self._send, out_shardings=own(WIRE, DELTA, CODEC, CHECKS)
    )
    self.decode = jax.jit(self._decode, out_shardings=self._where[NEW])
    # As a program of its own, the sum is rounded as it is on the syncer.
    self.add = jax.jit(
      lambda x, y: group(NEW, map(jnp.add, x.values(), y.values())),
      out_shardings=self._where[NEW],
    )
    self.repeat = jax.jit(self._repeat, out_shardings=self._where[NEW])
    self.trim = jax.jit(self._trim, out_shardings=self._where[RULE])
    # The shardings are given, so that the training step need not compile again.
    self.overwrite = jax.jit(
      self._overwrite, out_shardings=local, donate_argnums=1
    )
    # By whether it may also donate the state, which is so for an offloaded one's copy.
    self.receive = {
      is_copy: jax.jit(
        self._receive,
        static_argnums=5,
        donate_argnums=(0, 2) if is_copy else 0,
        keep_unused=True,
        out_shardings=(local, self._where[RULE], self._whole),
      )
      for is_copy in (False, True)
    }

  def _shardings(self, *kinds: str) -> PyTree:
    return {x: self._where[x] for x in kinds}

  def _shapes(
    self, params: tuple[jax.ShapeDtypeStruct, ...]
  ) -> dict[str, Shapes]:
    design, upload = self._design, self._arithmetic.upload

    def spread(
      shape: tuple[int, ...], dtype: PyTree, given: Sharding
    ) -> PyTree:
      where = given if design.is_simulated else by_rows(shape, given)
      return jax.ShapeDtypeStruct(shape, dtype, sharding=where)

    values = [spread(x.shape, np.float32, x.sharding) for x in params]
    tensors = self._tensors(group('', values))

    def like_a_tensor(path: str, x: jax.ShapeDtypeStruct) -> PyTree:
      """Shards an array as the tensor whose name and shape it has, or not at all."""
      alike = (
        k
        for k, y in tensors.items()
        if y.shape == x.shape and f'/{k}/' in f'/{path}/'
      )
      name = max(alike, key=len, default=None)
      where = self._whole if name is None else tensors[name].sharding
      return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=where)

    def encoded(codec: str | A.Codec, specs: Shapes) -> Iterator[PyTree]:
      """An array of its tensor's shape lies as that does, where its rows do not divide."""
      for name, x in sorted(specs.items()):
        for shape, dtype in A.encoded_spec({'': x}, codec):
          is_alike = name in tensors and shape == tensors[name].shape
          is_alike &= not design.is_simulated
          yield spread(
            shape, dtype, tensors[name].sharding if is_alike else self._whole
          )

    self._message = self._arithmetic.selection.specs(tensors)

    found = {
      kind: [like_a_tensor(*x) for x in state.items()]
      for kind, state in states(self._arithmetic, tensors).items()
    } | {
      ANCHOR: values,
      NEW: values,
      DELTA: values if self._arithmetic.reads_delta else [],
      WIRE: [*encoded(upload, self._message)],
      BROADCAST: [*encoded(design.download, tensors)],
      CHECKS: [jax.ShapeDtypeStruct((2,), np.float32, sharding=self._whole)],
    }
    if (
      design.uploads
    ):  # Every host can then place it without knowing the island.
      found[CODEC] = [x.update(sharding=self._whole) for x in found[CODEC]]
    return {kind: group(kind, x) for kind, x in found.items()}

  def _tensors(
    self, arrays: Mapping[str, PyTree] | tuple[PyTree, ...]
  ) -> PyTree:
    values = arrays.values() if isinstance(arrays, Mapping) else arrays
    return dict(zip(self._names, values, strict=False))  # A group may be empty.

  def _group(self, kind: str, tensors: Mapping[str, jax.Array]) -> Group:
    return group(kind, (tensors[x] for x in sorted(tensors)))

  def message(self, arrays: Group) -> A.Encoded:
    """Returns a group of the kind WIRE with its names and shapes."""
    return compress.with_specs(
      arrays.values(), self._arithmetic.upload, self._message
    )

  @property
  def selection(self) -> Selection:
    return self._arithmetic.selection

  def _rule_state(self, arrays: Group) -> PyTree:
    like = jax.eval_shape(
      self._arithmetic.rule.init, self._tensors(self.shapes[NEW])
    )
    leaves = [
      jax.random.wrap_key_data(x, dtype=y.dtype)
      if jnp.issubdtype(y.dtype, jax.dtypes.prng_key)
      else x
      for x, y in zip(arrays.values(), jax.tree.leaves(like), strict=True)
    ]
    return jax.tree.unflatten(jax.tree.structure(like), leaves)

  def _start(self, anchor: Group, island: jax.Array) -> Groups:
    found = _initial_states(self._arithmetic, self._tensors(anchor), island)
    return {kind: group(kind, x.values()) for kind, x in found.items()}

  def _send(
    self, local: Local, starts: Starts, given: Groups, island: jax.Array
  ) -> Groups:
    values = self._view.read(local, starts)
    where = tuple(self._where[NEW].values())
    anchor = self._tensors(given[ANCHOR])
    keys = sorted(
      compress.initial_state(self._message, self._arithmetic.upload)
    )
    sent = self._arithmetic.send(
      anchor,
      self._tensors(jax.lax.with_sharding_constraint(values, where)),
      self._rule_state(given[RULE]),
      dict(zip(keys, given[CODEC].values(), strict=True)),
      island,
    )
    encoded, squares = sent.encoded, jnp.float32(0)
    if self._design.is_simulated:
      # An accelerator's compiler would remove a narrowing cast and its inverse.
      encoded = jax.lax.optimization_barrier(encoded)
      decoded = A.decode(encoded).values()
      squares = jnp.stack([jnp.sum(x * x) for x in decoded]).sum()
    return {
      WIRE: group(WIRE, encoded.arrays),
      DELTA: self._group(DELTA, sent.delta),
      CODEC: self._group(CODEC, sent.codec_state),
      CHECKS: group(
        CHECKS, [jnp.array([squares, sent.is_finite], jnp.float32)]
      ),
    }

  def _decode(self, arrays: Group) -> Group:
    specs = self._tensors(self.shapes[NEW])
    return self._group(
      NEW,
      A.decode(
        compress.with_specs(arrays.values(), self._design.download, specs)
      ),
    )

  def _repeat(self, local: Local, starts: Starts, anchor: Group) -> Group:
    values = self._view.read(local, starts)
    base = self._tensors(anchor)
    delta = exchange.pseudo_gradient(base, self._tensors(values))
    return self._group(NEW, jax.tree.map(jnp.subtract, base, delta))

  def _trim(self, residual: Group, anchor: Group, new: Group) -> Group:
    kept = exchange.unsent(*map(self._tensors, (residual, anchor, new)))
    return self._group(RULE, kept)

  def _overwrite(
    self, whole: Arrays, split: Arrays, starts: Starts, new: Group
  ) -> Local:
    before = self._view.read(Local(whole, split), starts)
    values = A.adopt_overwrite(before, tuple(new.values()))
    # The next step donates its parameters, and the anchor must outlive that.
    return self._view.write(split, starts, jax.tree.map(jnp.copy, values))

  def _receive(
    self,
    local: Local,
    starts: Starts,
    kept: Group,
    given: Groups,
    island: jax.Array,
    adopt: str,
  ) -> tuple[Local, Group, jax.Array]:
    """Applies the rule, or else the built-in adoption that `adopt` names."""
    arithmetic, included = self._arithmetic, None
    if given[WIRE]:
      encoded = self.message(given[WIRE])
      included = exchange.Sent(
        encoded, self._tensors(given[DELTA]), {}, jnp.bool_(True)
      )
    state = self._rule_state(kept)
    if adopt != BY_RULE:
      arithmetic = exchange.Arithmetic(
        adopt, arithmetic.alpha, selection=self.selection
      )
    anchor, new = self._tensors(given[ANCHOR]), self._tensors(given[NEW])
    values = self._view.read(local, starts)
    adopted, state, has_worked = arithmetic.receive(
      self._tensors(values), anchor, new, state, included, island
    )
    values = tuple(adopted[x] for x in self._names)
    return (
      self._view.write(local.split, starts, values),
      group(RULE, named.named({RULE: state}).values()),
      jnp.bool_(True) if has_worked is None else has_worked,
    )

  def needs(self, adopt: str) -> tuple[str, ...]:
    """Returns the kinds of groups that an adoption reads, besides the new value."""
    arithmetic = self._arithmetic
    if adopt != BY_RULE:
      arithmetic = exchange.Arithmetic(adopt)
    if arithmetic.own_rule or arithmetic.adopt == REBASE:
      return RULE, WIRE, DELTA, ANCHOR
    if arithmetic.reads_delta:
      return RULE, WIRE, DELTA
    return () if arithmetic.adopt == OVERWRITE else (RULE,)

  def lowered(
    self, starts: Starts, *, encodes: bool, offloads: bool
  ) -> Iterator[jax.stages.Lowered]:
    """Yields the programs of a period, in which a broadcast may arrive encoded."""
    shapes, local = self.shapes, self._view.shapes
    island = jax.ShapeDtypeStruct((), np.int32, sharding=self._whole)
    if shapes[RULE] or shapes[CODEC]:
      yield self.start.lower(shapes[ANCHOR], island)
    yield self.send.lower(
      local, starts, {x: shapes[x] for x in (ANCHOR, RULE, CODEC)}, island
    )
    if encodes and self._design.download != 'f32':
      yield self.decode.lower(shapes[BROADCAST])
    if encodes and A.quantizes(self._design.download):
      yield self.add.lower(shapes[ANCHOR], shapes[NEW])
    yield self.overwrite.lower(local.whole, local.split, starts, shapes[NEW])
    if needed := self.needs(BY_RULE):
      receive = self.receive[offloads and bool(shapes[RULE])]
      given = {x: shapes[x] if x in (NEW, *needed) else {} for x in MERGE}
      yield receive.lower(local, starts, shapes[RULE], given, island, BY_RULE)
      if given[WIRE]:
        yield receive.lower(
          local,
          starts,
          shapes[RULE],
          given | {WIRE: {}, DELTA: {}},
          island,
          BY_RULE,
        )


def _initial_states(
  arithmetic: exchange.Arithmetic, anchor: PyTree, island: ArrayLike = 0
) -> Groups:
  message = arithmetic.selection.packed(anchor)
  codec = compress.initial_state(message, arithmetic.upload, island)
  return {
    RULE: named.named({STATE: arithmetic.rule.init(anchor, island)}),
    CODEC: {f'{STATE}/{k}': codec[k] for k in sorted(codec)},
  }


def states(
  arithmetic: exchange.Arithmetic, tensors: Shapes
) -> dict[str, Shapes]:
  """Returns the arrays of the groups RULE and CODEC in order, by their paths."""
  paths: dict[str, list[str]] = {}

  def made(anchor: PyTree) -> Groups:
    found = _initial_states(arithmetic, anchor)
    paths.update({kind: list(x) for kind, x in found.items()})
    return found

  plain = {
    k: jax.ShapeDtypeStruct(x.shape, x.dtype) for k, x in tensors.items()
  }
  shapes = jax.eval_shape(made, plain)
  return {kind: {k: shapes[kind][k] for k in x} for kind, x in paths.items()}


_shared = functools.lru_cache(maxsize=256)(Programs)


def of(design: Design, location: Location) -> Programs:
  """Returns the programs for the fragment at a location."""
  if design.arithmetic.own_rule is not None or design.uploads:
    return Programs(design, location.names, location.view)
  return _shared(design, tuple(group('', location.names)), location.view)
