"""The path constants and helpers that `RunDir` replaced."""

import pathlib
import re
import shutil

from diloco_jax.run_dir import RunDir
from diloco_jax.storage import payloads

_RUN = RunDir()


def forget(model: pathlib.Path) -> None:
  """Removes a shard's exported model and the model gathered from it."""
  paths = RunDir(model.parents[1])
  for folder in (model, paths.model):
    shutil.rmtree(folder, ignore_errors=True)
  paths.gathered.unlink(missing_ok=True)


NAMES: dict[str, dict[str, object]] = {
  'config_workdir': {
    'NAMES': tuple(str(x) for x in _RUN.outputs() if x != _RUN.provenance)
  },
  'launch.heartbeat': {
    'path': lambda workdir, role, index: RunDir(workdir).heartbeat(role, index)
  },
  'launch.injection': {'TAPE': str(_RUN.chaos_tape)},
  'launch.meeting': {
    'ADDRESS_FILE': str(_RUN.syncer_address),
    'START_FILE': str(_RUN.started),
  },
  'launch.saving': {'FOLDER': str(_RUN.checkpoints)},
  'launch.shards': {'MODEL': str(_RUN.model), 'forget': forget},
  'launch.status': {'ADDRESS_FILE': str(_RUN.status_address)},
  'launch.supervision': {
    'outcome_path': lambda workdir, index: RunDir(workdir).outcome(index)
  },
  'storage.payloads': {
    'FOLDER': _RUN.payloads,
    'keeper': lambda workdir: payloads.writer(RunDir(workdir).payloads),
    'load': lambda workdir, name: payloads.read(RunDir(workdir).payloads, name),
  },
  'telemetry.folder': {
    'CONFIG': str(_RUN.config),
    'TAPE': str(_RUN.syncer_tape),
    'METRICS': str(_RUN.metrics),
    'SYNCER_METRICS': str(_RUN.syncer_metrics),
    'EVALUATOR_METRICS': str(_RUN.evaluator_metrics),
    'PROCESSES': str(_RUN.processes),
    'ISLAND_FILE': re.compile(r'island_(\d+)\.jsonl'),
    'island_files': lambda workdir: RunDir(workdir).island_metrics(),
  },
  'telemetry.report': {'FILE_NAME': str(_RUN.report)},
  'telemetry.shards': {
    'FOLDER': str(_RUN.shards),
    'GATHERED': _RUN.gathered.name,
    'folder': lambda workdir, shard: RunDir(workdir).shard(shard).root,
    'digest_path': lambda workdir: RunDir(workdir).gathered,
  },
  'telemetry.summary': {'FILE_NAME': str(_RUN.summary)},
}
