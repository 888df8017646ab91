"""Published methods for `config.method`, and the types to write another."""

from diloco_jax.methods import baselines
from diloco_jax.methods import cgad
from diloco_jax.methods import common
from diloco_jax.methods import decoupled_diloco
from diloco_jax.methods import decoupled_muloco
from diloco_jax.methods import delayed_nesterov
from diloco_jax.methods import demo
from diloco_jax.methods import des_loc
from diloco_jax.methods import eager
from diloco_jax.methods import elastic
from diloco_jax.methods import fedadam
from diloco_jax.methods import fedasync
from diloco_jax.methods import fedavg
from diloco_jax.methods import fedbuff
from diloco_jax.methods import fednova
from diloco_jax.methods import fedstale
from diloco_jax.methods import isoloco
from diloco_jax.methods import muloco
from diloco_jax.methods import parallel_elastic
from diloco_jax.methods import qsr
from diloco_jax.methods import scaffold
from diloco_jax.methods import sparseloco
from diloco_jax.methods import spes
from diloco_jax.methods import splus
from diloco_jax.methods.common import Factory
from diloco_jax.methods.common import Method
from diloco_jax.methods.common import Setup
from diloco_jax.methods.scales import Log
from diloco_jax.methods.scales import Momentum

__all__ = [
  'BASELINES',
  'GALLERY',
  'METHODS',
  'Factory',
  'Log',
  'Method',
  'Momentum',
  'Setup',
]

SYNCHRONOUS: dict[str, common.Factory] = {
  'muloco': muloco.make,
  'isoloco': isoloco.make,
  'sparseloco': sparseloco.make,
  'demo': demo.make,
  'eager': eager.make,
  'elastic': elastic.make,
  'des_loc': des_loc.make,
  'scaffold': scaffold.make,
  'qsr': qsr.make,
  'splus': splus.make,
  'spes': spes.make,
}
ASYNCHRONOUS: dict[str, common.Factory] = {
  'fedasync': fedasync.make,
  'fedbuff': fedbuff.make,
  'delayed_nesterov': delayed_nesterov.make,
  'cgad': cgad.make,
  'fednova': fednova.make,
  'fedstale': fedstale.make,
  'decoupled_diloco': decoupled_diloco.make,
  'decoupled_muloco': decoupled_muloco.make,
}
GALLERY = SYNCHRONOUS | ASYNCHRONOUS
BASELINES: dict[str, common.Factory] = {
  'diloco': baselines.diloco,
  'local_adamw': baselines.local_adamw,
  'parallel_adamw': baselines.parallel_adamw,
  'parallel_muon': baselines.parallel_muon,
  'parallel_elastic': parallel_elastic.make,
  'parallel_elastic_muon': parallel_elastic.with_muon,
  'fedavg': fedavg.make,
  'fedadam': fedadam.make,
}
METHODS = GALLERY | BASELINES
