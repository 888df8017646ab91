"""How an island gets its first `TrainState`, on every runtime that has islands.

The syncer has admitted the island by then, and the exchange has brought its parameters
up to date. `protocol.syncer.state_transfer` has chosen one of three ways to get the
rest:

- From its *checkpoint*. The optimizer state and the model state are its own. An old
  checkpoint is used only if no peer can send an optimizer state in time.
- From a *peer*, if it has no recent checkpoint. Both are copies of a live island's,
  but the optimizer's random keys become its own.
- From *nothing*, at the start of a run, or if neither is possible. The optimizer state
  is new, and the syncer may ask for a warm-up. The model state is a peer's or the
  run's stored one if there is any, and otherwise new.

In each case, the step, the warm-up and the progress come from the syncer's `Start`.
The training thread of each of an island's hosts calls `first_state`.
"""

from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.training import sharding
from diloco_jax.training.train_state import Extra
from diloco_jax.training.train_state import TrainState
from diloco_jax.training.train_step import TrainStep


def placeholders(
  step: TrainStep, *, random: bool = False
) -> tuple[PyTree, Extra]:
  """Returns parameters and a state that stand in until the island has joined.

  Unless they are `random`, the parameters are zeros, which compile much faster.
  """
  params, model = step.model.init(random=random)
  return params, step.blank._replace(
    optimizer=step.optimizer.init(params), model=model
  ).as_extra()


def on_mesh(step: TrainStep, state: TrainState) -> TrainState:
  """Returns a state whose arrays are new buffers, which a step may donate."""
  optimizer = step.optimizer
  return state._replace(
    optimizer=sharding.put(
      state.optimizer, optimizer.shapes, optimizer.shardings
    ),
    model=step.model.put_state(state.model),
  )


def first_state(
  step: TrainStep,
  start: m.Start,
  params: PyTree,
  inherited: Extra | None,
  *,
  is_on_mesh: bool = False,
  model_state: PyTree = None,
) -> TrainState:
  """Returns the state for an island's first step.

  Drop any other state before this call, or the devices would have to hold two.

  Args:
    step: The step that will take it.
    start: Where the syncer lets the island begin. Its `entry` is `PEER_STATE` if
      the state is a peer's.
    params: The parameters that it begins with.
    inherited: The state from its checkpoint or from a peer, or None.
    is_on_mesh: Whether that was read straight onto the devices, and needs no copy.
    model_state: A trained model state that replaces the new or inherited one.
  """
  optimizer = step.optimizer
  if inherited is None:
    state = step.blank._replace(
      optimizer=optimizer.init(params, start.global_step),
      model=step.model.init_state() if model_state is None else None,
    )
  else:
    state = step.blank.with_extra(inherited)
    state = state if is_on_mesh else on_mesh(step, state)
    kept = optimizer.inherited(state.optimizer, params)
    state = state._replace(optimizer=kept)
  if model_state is not None:
    state = state._replace(model=step.model.put_state(model_state))
  moved = state.optimizer
  if inherited is None or start.entry == m.PEER_STATE:
    moved = optimizer.with_own_keys(moved, start.island, start.global_step)
  # Schedules do not count skipped steps, so an exact resume leaves them alone.
  if inherited is None or state.step != start.global_step:
    moved = optimizer.at_step(moved, start.global_step)
  return state._replace(
    optimizer=optimizer.with_hyperparameters(moved),
    step=start.global_step,
    warmup=(start.global_step, start.rewarm_steps),
    island=start.island,
    progress=start.progress,
  )
