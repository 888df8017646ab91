"""Makes a running island follow a syncer that comes back with other settings.

After it reconnects, an island asks for the configuration before it sends anything
else. If a branch now answers at that address, the island restarts at once. If
only settings have changed, it first helps the syncer to recover.
"""

from collections.abc import Collection
import pathlib

from diloco_jax.config import presets
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import RECONFIGURED
from diloco_jax.run_dir import RunDir
from diloco_jax.sites import versions
from diloco_jax.telemetry import logs
from diloco_jax.transport import base as transport

# No island needs a restart for the settings with these prefixes.
_OF_THE_SYNCER = (
  *resume.BOOKKEEPING, 'launch.address', 'launch.port', 'launch.ray_',
  'launch.transport.', 'metrics.status_', 'metrics.wandb_', 'sync.limits.',
)  # fmt: skip


def needs_restart(old: RunConfig, new: RunConfig, own: Collection[str]) -> bool:
  """Returns whether a change concerns an island that has set `own` itself."""
  ignored = set(own)
  if ignored & (sources := {'data.path', 'data.mixture'}):
    ignored |= sources
  if new.preset != presets.DATA_PARALLEL:
    ignored.add('islands')
  before = schema.to_flat(old)
  return any(
    x != before.get(path)
    and path not in ignored
    and not path.startswith(_OF_THE_SYNCER)
    for path, x in schema.to_flat(new).items()
  )


class Following(transport.Wrapper):
  """An island's endpoint that checks the configuration after each reconnection."""

  def __init__(
    self, inner: transport.Endpoint, run: RunConfig, own: Collection[str]
  ) -> None:
    """Takes the syncer's configuration, and the paths of the island's own settings."""
    super().__init__(inner)
    self._run = run
    self._own = own
    self._unchecked: set[str] = set()  # Nothing is sent to these peers.
    self._is_outdated = False
    self._global_step = 0
    self._held: dict[str, tuple[m.Version, ...]] = {}  # By peer.

  def send(
    self,
    peer: str,
    message: m.Message,
    payload: transport.Payload | None = None,
    priority: int = 0,
  ) -> bool:
    if isinstance(message, m.Report):
      self._held[peer] = message.versions
    return peer not in self._unchecked and super().send(
      peer, message, payload, priority
    )

  def _on_receive(self, item: transport.Incoming) -> transport.Incoming | None:
    if isinstance(item, transport.PeerDown):
      self._unchecked.add(item.peer)
    elif isinstance(item, transport.PeerUp) and item.peer in self._unchecked:
      given = ((versions.KEY, versions.own()),)
      self._inner.send(item.peer, m.AskConfig(m.PROTOCOL_VERSION, given))
      return None
    elif isinstance(item, transport.Delivery):
      if item.peer in self._unchecked:
        return self._on_answer(item.peer, item.message)
      self._global_step = getattr(
        item.message, 'global_step', self._global_step
      )
      # A syncer sends these only once it has recovered.
      if self._is_outdated and isinstance(
        item.message, m.Broadcast | m.Pull | m.Start
      ):
        self._is_outdated = False
        return self._dismissal(item.peer)
    return item

  def _on_answer(
    self, peer: str, message: m.Message
  ) -> transport.Incoming | None:
    if not isinstance(message, m.RunConfig):
      return None
    try:
      run = versions.read_config(message.config_json)
    except UserError:  # The next incarnation reports it.
      return self._dismissal(peer)
    if run.branch.identity != self._run.branch.identity:
      logs.remark(
        'branch',
        'another branch of the run now answers at this address; joining it',
      )
      return self._dismissal(peer)
    self._is_outdated = needs_restart(self._run, run, self._own)
    self._unchecked.remove(peer)
    return transport.PeerUp(peer)

  def _dismissal(self, peer: str) -> transport.Delivery:
    ending = m.Finished(
      RECONFIGURED, self._global_step, self._held.get(peer, ())
    )
    return transport.Delivery(peer, ending, None)


def folder_for(
  run: RunConfig, folder: pathlib.Path, identity: str, *, has_followed: bool
) -> pathlib.Path | None:
  """Returns where an island keeps its files, without touching another run's.

  Args:
    run: The configuration that the island has received.
    folder: The island's --workdir, or the staging folder of that.
    identity: The ID of the run in checkpoints.
    has_followed: Whether this process has trained for another run before.
  """
  paths = RunDir(folder)
  if paths.joined.exists():
    is_own = paths.joined.read_text('utf-8') == identity
    is_own |= not (run.branch_from or has_followed)
  elif paths.config.exists():  # It is a syncer's directory.
    is_own = serialization.load(folder).branch.identity == run.branch.identity
  else:
    is_own = not has_followed and not paths.followed(identity).exists()
  if is_own:
    return folder
  if paths.uploads.exists() or (
    paths.config.exists() and not paths.joined.exists()
  ):
    text = "--workdir is another run's, so this island saves no files until it is given the branch's"
    logs.tell(logs.WARNING, text)
    return None
  logs.remark('branch', f"this run's files are in {paths.followed(identity)}")
  paths.followed(identity).mkdir(parents=True, exist_ok=True)
  return paths.followed(identity)
