"""The parity study's best recipe with a larger model."""

ADAMW = {'preset': 'data_parallel'}
MUON = {
  'inner.optimizer': 'muon',
  'inner.muon_momentum': 0.9,
  'inner.min_lr_ratio': 0.0,
}
ISLANDS = MUON | {
  'inner.muon_lr': 0.036,
  'inner.lr': 0.03,
  'inner.weight_decay': 0.05,
  'sync.merge': 'mean',
  'sync.period': 12,
  'sync.upload': 'int4',
  'sync.download': 'int4',
  'outer.lr': 0.8,
  'outer.momentum': 0.6,
}
# At twice the width, every arm has half of its tuned AdamW learning rate.
LARGE = {'model.width': 128, 'model.depth': 5, 'steps': 750}


def get_arms() -> dict[str, dict[str, object]]:
  return {
    '1 M, Muon, four islands': ISLANDS | LARGE | {'inner.lr': 0.015},
    '1 M, data parallelism, AdamW': ADAMW | LARGE | {'inner.lr': 0.006},
    '1 M, data parallelism, Muon': (
      ADAMW | MUON | LARGE | {'inner.muon_lr': 0.028, 'inner.lr': 0.012}
    ),
  }
