"""Each arm changes one choice of the default recipe; see README.md."""


def get_arms() -> dict[str, dict[str, object]]:
  latency = {'launch.latency_ms': 2000.0}  # A step takes one second.
  whole = {'sync.fragments': 1}
  return {
    'Default': {},
    'Data parallelism': {'preset': 'data_parallel'},
    'Plain mean': {'sync.merge': 'mean'},
    'Outer learning rate 0.7, momentum 0.9': {
      'outer.lr': 0.7,
      'outer.momentum': 0.9,
    },
    'H=12': {'sync.period': 12},
    'H=96': {'sync.period': 96},
    'int4 in both directions': {'sync.upload': 'int4', 'sync.download': 'int4'},
    'int2 uploads': {'sync.upload': 'int2'},
    'Overwrite': {'sync.adopt': 'overwrite'},
    'Blend': {'sync.adopt': 'blend', 'sync.alpha': 0.5},
    'Latency of two steps': latency,
    'Latency of two steps, no grace window': {
      **latency,
      'sync.grace_steps_min': 0.0,
      'sync.grace_steps_max': 0.0,
    },
    'Preset diloco': {'preset': 'diloco', **whole},
    'Preset streaming_diloco': {'preset': 'streaming_diloco'},
    'Preset async_diloco': {'preset': 'async_diloco', **whole},
  }
