"""An island's inner optimizer, and the learning rate of each step.

The optimizer is chosen once: a method's, the task's, the one that `inner.optimizer`
names, or a built-in one. The *rate* multiplies its update. The host computes it from
a `TrainState` alone, so this object holds no training state, and islands can share it.
"""

from collections.abc import Callable
import dataclasses
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax.algorithm import fragments
from diloco_jax.algorithm import hoisting
from diloco_jax.algorithm import hyperparameters
from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm import island_keys
from diloco_jax.algorithm import keywords
from diloco_jax.algorithm import muon
from diloco_jax.algorithm import parameter_copies
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host import xla
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.telemetry import logs
from diloco_jax.training import optimizer_state
from diloco_jax.training import sharding
from diloco_jax.training import traces
from diloco_jax.training.inner_optimizer import Branched
from diloco_jax.training.inner_optimizer import InnerOptions
from diloco_jax.training.inner_optimizer import inner_optimizer
from diloco_jax.training.inner_optimizer import schedule
from diloco_jax.training.inner_optimizer import unwrapped
from diloco_jax.training.placed_model import Metrics
from diloco_jax.training.placed_model import PlacedModel
from diloco_jax.training.train_state import TrainState


def _injected_rate(opt_state: PyTree) -> jax.Array | None:
  """Returns the learning rate of `optax.inject_hyperparams`, if it is unique."""
  found = optax.tree.get_all_with_path(opt_state, 'learning_rate')
  rates = [x for _, x in found if isinstance(x, jax.Array) and x.shape == ()]
  return rates[0] if len(rates) == 1 else None


def _check_one_optimizer(of_task: object, inner: InnerOptions) -> None:
  if of_task is not None and inner.optimizer != 'adamw':
    expected = "the default, because the task's inner_optimizer replaces it"
    fix = 'remove one of the two'
    raise UserError(
      [Problem('inner.optimizer', inner.optimizer, expected, fix)]
    )


class Length(NamedTuple):
  """What the learning rate schedule knows of the run.

  Attributes:
    steps: A schedule of this length ends with the run's budget.
    may_change: Whether only the syncer knows the length, as with `data.epochs`.
    branched: The argument of `inner_optimizer.schedule` for a branch.
    follows_tokens: Whether the schedule also ends with `sync.token_budget`.
  """

  steps: int = 0
  may_change: bool = False
  branched: tuple[int, float] | Branched = (0, 0.0)
  follows_tokens: bool = False


def _uses_total_steps(
  make: Callable[[InnerOptions], optax.GradientTransformation],
  options: InnerOptions,
  params: PyTree,
  islands: int,
) -> bool:
  """Returns whether `options.total_steps` changes what a user's optimizer computes."""

  def digest(total_steps: int) -> str:
    tx = make(dataclasses.replace(options, total_steps=total_steps))

    def step(params: PyTree, known: dict[str, PyTree]) -> PyTree:
      update = island_axis.alone(tx.update)
      return update(params, tx.init(params), params, islands=islands, **known)

    return traces.digest(step, params, keywords.of_a_step())

  length = options.total_steps
  try:
    # One with random constants differs from itself.
    return digest(2 * length) != digest(length) == digest(length)
  except Exception:  # The user's code may accept no other length.
    return False


def _placed_like(value: jax.Array, old: jax.Array) -> jax.Array:
  return sharding.fresh(value, old.sharding, old.dtype)


def _hardware(model: PlacedModel, bf16: bool | None) -> muon.Hardware:
  """Returns how Muon uses the devices. Without `bf16`, they decide that too."""
  if bf16 is None:
    has_chosen = jax.config.jax_default_matmul_precision is not None
    bf16 = xla.has_bf16_units(model.mesh) and not has_chosen
  if xla.device_kind(model.mesh) == 'cpu':
    if sharding.island_size(model.mesh) == 1:
      return muon.Hardware(bf16)  # Stacking would only copy the matrices.
  params = zip(
    fragments.leaf_names(model.masters),
    [x.shape for x in jax.tree.leaves(model.masters)],
    jax.tree.leaves(model.param_shardings),
    strict=True,
  )
  return muon.Hardware(bf16, frozenset(params), sharding.AXES)


class ScheduledOptimizer:
  """The built-in optimizer or the user's, with the shardings of its state.

  Attributes:
    is_built_in: Whether it is ours. The user's has its own learning rate.
    collectives_in: Names the optimizer if it uses the island axis.
    moves_copies: Whether `inner.relative_state` has an effect.
  """

  def __init__(
    self,
    model: PlacedModel,
    options: InnerOptions,
    length: Length,
    *,
    tensors: str,
    read_initial: Callable[[], PyTree] | None = None,
    of_method: optax.GradientTransformation | None = None,
    resets_references: bool = False,
    chooses_bf16: bool = False,
    islands: int = 1,
  ) -> None:
    """`read_initial` returns the parameters that the run began with.

    With `resets_references`, the reference weights of a stored state are not used.
    With `chooses_bf16`, the devices decide in place of `options.muon_bf16`.
    `islands` is their number at the start of the run.
    """
    self._hardware = _hardware(
      model, None if chooses_bf16 else options.muon_bf16
    )
    self._resets_references, self._islands = resets_references, islands
    self._model, self.options, self._run = model, options, length
    self._read_initial = read_initial
    own = getattr(model.task, 'inner_optimizer', None)
    _check_one_optimizer(own, options)
    own = own if of_method is None else lambda _: of_method
    self._has_schedule = own is None
    self.is_built_in = own is None and ':' not in options.optimizer

    def make(given: InnerOptions) -> optax.GradientTransformationExtraArgs:
      return keywords.accepting(
        inner_optimizer(given, tensors)
        if own is None
        else unwrapped(own(given))
      )

    # Any other schedule of a user has a length of its own.
    self._is_compressed = (
      length.follows_tokens
      and not (self.is_built_in or length.may_change)
      and _uses_total_steps(make, options, model.masters, islands)
    )
    self._tx = self._plain_tx = make(options)
    self._adapt_optimizer()
    self.shapes = jax.eval_shape(self._tx.init, model.masters)
    self.shardings = sharding.like_params(
      self.shapes, model.param_shapes, model.param_shardings, model.mesh
    )
    self._init = hoisting.jit(
      self._tx.init, 'init', out_shardings=self.shardings
    )

  def _adapt_optimizer(self) -> None:
    self.collectives_in = ''
    self.moves_copies = False
    # The parameter that each leaf of reference weights in the state copies.
    self._references: dict[int, int] = {}
    if self.is_built_in:
      return
    where = f'inner.optimizer={self.options.optimizer}'
    if extensions.is_registered(self.options.optimizer):
      where = 'inner_optimizer'
    if hasattr(self._model.task, 'inner_optimizer'):
      where = "the task's inner_optimizer"
    update = functools.partial(self._tx.update, islands=self._islands)
    self._tx = self._plain_tx = self._tx._replace(update=update)
    if island_keys.has_collectives(
      self._tx, self._model.masters, self._islands
    ):
      self.collectives_in = where
      self._tx = self._tx._replace(update=island_axis.alone(self._tx.update))
    single = self._tx
    optimizer_state.check(self._tx, self._model.masters, where)
    self._references = parameter_copies.references(
      self._plain_tx, self._model.masters, keywords.of_a_step()
    )
    if self.options.relative_state:
      self._tx = optimizer_state.relative(
        self._tx, self._model.masters, self._references
      )
      self.moves_copies = self._tx is not single

  # Its state.

  def init(self, params: PyTree, step: int = 0) -> PyTree:
    """Returns a new state for an island that begins at this global step."""
    state = self._init(params)
    if self.is_built_in or not step:
      return state
    if (initial := self.reference_weights()) is not None:
      state = self.with_references(state, initial, _placed_like)
    if part := optimizer_state.restarting(state):
      logs.tell(
        logs.WARNING,
        f'the optimizer state is new at step {step}, so any learning rate '
        f'schedule within {part} starts again',
      )
    return state

  def inherited(self, state: PyTree, params: PyTree) -> PyTree:
    """Returns the state of a checkpoint or a peer, as this optimizer reads it."""
    if not self._resets_references:
      return state
    initial = self.reference_weights()
    return self.with_references(
      state, params if initial is None else initial, _placed_like
    )

  def reference_weights(self) -> PyTree:
    """Returns the run's initial parameters if the optimizer needs them, or None."""
    if not (self._references and self._read_initial):
      return None
    try:
      return self._read_initial()
    except UserError as error:
      text = (
        f"the optimizer's reference weights are now the current ones: {error}"
      )
      logs.tell(logs.WARNING, text)
      return None

  def with_references(
    self,
    opt_state: PyTree,
    initial: PyTree,
    place: Callable[[jax.Array, jax.Array], jax.Array],
  ) -> PyTree:
    """Sets each reference in an optimizer state to `place(parameter, leaf)`."""
    leaves, structure = jax.tree.flatten(opt_state)
    params = jax.tree.leaves(initial)
    for k, source in self._references.items():
      leaves[k] = place(params[source], leaves[k])
    return jax.tree.unflatten(structure, leaves)

  def with_own_keys(self, state: PyTree, island: int, step: int) -> PyTree:
    """Returns a new or a peer's state with random keys that no other island has."""
    if not any(map(island_keys.is_key, jax.tree.leaves(state))):
      return state
    fold = functools.partial(island_keys.folded, island=island, step=step)
    return jax.jit(fold, out_shardings=self.shardings, donate_argnums=0)(state)

  def at_step(self, state: PyTree, step: int) -> PyTree:
    """Returns a state whose own schedules are at this global step."""
    if self.is_built_in:
      return state
    return optimizer_state.at_step(state, step, self._model.replicated)

  def with_hyperparameters(self, state: PyTree) -> PyTree:
    """Returns a restored state with this optimizer's hyperparameters."""
    return hyperparameters.reset(
      self._tx, state, self._model.masters, self._model.replicated
    )

  # Its update.

  def transformation(
    self, *, on_island: bool, is_portable: bool = False
  ) -> optax.GradientTransformationExtraArgs:
    """Returns the optimizer. Its `update` needs `rate` and `keywords.of_a_step`.

    Args:
      on_island: False if the caller has an island axis, and handles
        `inner.relative_state` itself.
      is_portable: Whether its trace must be the same on all devices.
    """
    hardware = muon.Hardware() if is_portable else self._hardware
    tx = self._tx if on_island else self._plain_tx
    return optax.GradientTransformationExtraArgs(
      tx.init, functools.partial(self._update, tx, hardware)
    )

  def _update(
    self,
    tx: optax.GradientTransformationExtraArgs,
    hardware: muon.Hardware,
    grads: PyTree,
    opt_state: PyTree,
    params: PyTree,
    *,
    rate: jax.Array,
    **known: jax.Array,
  ) -> tuple[PyTree, PyTree]:
    extra = known | keywords.place(known['island'], self._islands)
    with muon.hardware(hardware):
      updates, opt_state = tx.update(grads, opt_state, params, **extra)
    return jax.tree.map(lambda x: rate * x, updates), opt_state

  def rate_metrics(self, rate: jax.Array, opt_state: PyTree) -> Metrics:
    """Returns the `learning_rate` of a step, if it is known."""
    if self.is_built_in:
      return {'learning_rate': rate}
    if (injected := _injected_rate(opt_state)) is not None:
      return {'learning_rate': rate * injected.astype(jnp.float32)}
    return {}

  # Its schedule.

  def rate(self, state: TrainState) -> float:
    """Returns the factor of the next step's update."""
    first, steps = state.warmup
    warmup = min(1.0, (state.step - first + 1) / max(1, steps))
    if not self._has_schedule:
      return warmup
    options, length = self.options, self._length(state.progress)
    if length != self._run.steps:
      options = dataclasses.replace(options, total_steps=length)
    rate: float = schedule(options, branched=self._run.branched)(
      self._position(state)
    )
    return rate * warmup

  def progress(self, state: TrainState) -> tuple[int, float]:
    """Returns the step of a user's schedule or -1, and the run's completed fraction."""
    total = self._run.steps or self.options.total_steps
    if state.progress is None:
      return -1, min(1.0, state.step / total)
    # A user's schedule was built for `total_steps`, so it is stretched instead.
    step = state.progress.position(total if self._run.may_change else 0)
    if self._is_compressed:
      step = self._position(state)
    return step, state.progress.fraction

  def index(self, state: TrainState) -> int:
    """Returns the argument `index` of a user's optimizer."""
    if state.progress is None:
      return state.step
    if self._run.follows_tokens:  # A compressed schedule skips steps.
      return state.progress.position()
    return self.progress(state)[0]

  def _length(self, progress: m.Progress | None) -> int:
    """Returns the run's steps. With `data.epochs`, only the syncer knows them."""
    if self._run.may_change and progress and progress.fraction:
      return max(1, round(progress.step / progress.fraction))
    return self._run.steps

  def _position(self, state: TrainState) -> int:
    """Returns the step of the schedule; the warm-up is never scaled."""
    if state.progress is None:
      return state.step
    step, inner = state.progress.position(), self.options
    is_scaled = self._run.may_change or self._run.follows_tokens
    if step < inner.warmup_steps or not is_scaled:
      return step
    return max(
      inner.warmup_steps, state.progress.position(self._length(state.progress))
    )
