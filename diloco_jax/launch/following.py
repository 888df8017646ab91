"""The role of every process of an island but its first."""

from typing import Any

from diloco_jax.config.schema import RunConfig
from diloco_jax.island import gang
from diloco_jax.island.boundary import Boundary
from diloco_jax.island.follower import Follower
from diloco_jax.island.trainer import Trainer
from diloco_jax.launch import assembly
from diloco_jax.launch import gathering
from diloco_jax.launch import islanding
from diloco_jax.launch.aside import aside


def follow(
  run: RunConfig, task: Any, link: gang.Link, shares_core: bool = False
) -> str:
  """Train as process 0 does, to the end of its island.

  Args:
    run: as process 0 has it.
    task: likewise.
    link: to process 0.
    shares_core: with islands that may be training: its start gives way.

  Returns:
    Why the island has ended, as process 0 says.

  Raises:
    UserError: mesh or batch do not fit; process 0 says the same.
  """

  def begin() -> tuple[Trainer, Follower]:
    trainer = assembly.make_trainer(run, task)
    trainer.compile(assembly.first_batch(task))
    planned = assembly.layout(run, trainer.param_shapes)
    params_like, extra_like = islanding.state_shapes(trainer)
    return trainer, Follower(
      link,
      Boundary(
        planned.partition,
        planned.run.sync.alpha,
        trainer.param_shardings,
        run.mesh.offload,
      ),
      params=params_like,
      extra=extra_like,
      init=lambda: (trainer.init(random=False), trainer.extra),
      put=trainer.put,
      on_lost=gathering.on_lost,
    )

  trainer, follower = aside(begin) if shares_core else begin()
  follower.join()
  if follower.start is not None:
    if follower.given is not None:
      trainer.exchange(islanding.state_shapes(trainer)[1])  # Frees the old one.
      trainer.extra, follower.given = follower.given, None
    islanding.go_on(run, task, trainer, follower)
  return follower.stop_reason
