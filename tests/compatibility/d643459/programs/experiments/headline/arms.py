"""The settings that the parity study chose for each method in five runs."""

INT4 = {'sync.upload': 'int4', 'sync.download': 'int4'}
MUON = {
  'inner.optimizer': 'muon',
  'inner.muon_momentum': 0.9,
  'inner.min_lr_ratio': 0.0,
}


def get_arms() -> dict[str, dict[str, object]]:
  return {
    'Data parallelism, AdamW': {'preset': 'data_parallel'},
    'Data parallelism, Muon': {
      'preset': 'data_parallel',
      **MUON,
      'inner.muon_lr': 0.028,
      'inner.lr': 0.024,
    },
    'Decoupled DiLoCo, AdamW': {
      'sync.merge': 'mean',
      'outer.lr': 0.8,
      'outer.momentum': 0.5,
    },
    'IsoLoCo, AdamW, int4': {
      **INT4,
      'sync.merge': 'isotropic',
      'outer.lr': 1.0,
      'outer.momentum': 0.7,
    },
    'Decoupled DiLoCo, Muon, int4': {
      **INT4,
      **MUON,
      'inner.muon_lr': 0.036,
      'inner.lr': 0.03,
      'inner.weight_decay': 0.05,
      'sync.merge': 'mean',
      'sync.period': 12,
      'outer.lr': 0.8,
      'outer.momentum': 0.6,
    },
  }
