"""A gallery of published methods. See README.md."""

from experiments.methods import baselines
from experiments.methods import common
from experiments.methods import demo
from experiments.methods import des_loc
from experiments.methods import eager
from experiments.methods import elastic
from experiments.methods import isoloco
from experiments.methods import muloco
from experiments.methods import qsr
from experiments.methods import scaffold
from experiments.methods import sparseloco
from experiments.methods import splus

GALLERY: dict[str, common.Factory] = {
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
}
BASELINES: dict[str, common.Factory] = {
  'diloco': baselines.diloco,
  'local_adamw': baselines.local_adamw,
  'parallel_adamw': baselines.parallel_adamw,
  'parallel_muon': baselines.parallel_muon,
}
METHODS = GALLERY | BASELINES
