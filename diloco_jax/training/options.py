"""Settings of an island's inner optimizer and device mesh."""

import dataclasses

from diloco_jax.options import ADJUSTABLE
from diloco_jax.options import CHANGEABLE
from diloco_jax.options import COUNT
from diloco_jax.options import FRACTION
from diloco_jax.options import ISLAND
from diloco_jax.options import OFF_OR_COUNT
from diloco_jax.options import POSITIVE
from diloco_jax.options import POSITIVE_SHARE
from diloco_jax.options import SHARE
from diloco_jax.options import NamesOrImportPath
from diloco_jax.options import setting
from diloco_jax.training import topologies


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class InnerOptions:
  """The inner optimizer and its learning rate schedule."""

  optimizer: str = setting(
    'adamw',
    'The inner optimizer. `muon` uses Muon for the matrices of hidden layers '
    'and AdamW for the other parameters. A function of these options returns '
    'an Optax optimizer that includes its learning rate.',
    NamesOrImportPath(('adamw', 'muon')),
  )
  lr: float = setting(
    6e-3,
    'Peak learning rate of AdamW.',
    POSITIVE,
    scope=ADJUSTABLE,
    derived='0.006, or less for a wide or pretrained model',
    fallback=6e-3,
  )
  muon_lr: float = setting(
    0.02,
    'Peak learning rate of Muon.',
    POSITIVE,
    scope=ADJUSTABLE,
    derived='0.02, or less for a pretrained model',
    fallback=0.02,
    needs='inner.optimizer=muon',
  )
  lr_reason: str = setting(
    '', 'Where the learning rates come from.', scope=ISLAND, is_recorded=True
  )
  muon_momentum: float = setting(
    0.95,
    'Nesterov momentum of Muon.',
    FRACTION,
    scope=ADJUSTABLE,
    needs='inner.optimizer=muon',
  )
  muon_bf16: bool = setting(
    False,
    "Multiply in bfloat16 within Muon's Newton-Schulz iteration; the iterate "
    'stays in float32.',
    derived='true on accelerators with bfloat16 units',
    fallback=False,
    scope=ADJUSTABLE,
    needs='inner.optimizer=muon',
  )
  schedule: str = setting(
    'cosine',
    'The learning rate after the warm-up. `wsd` (warmup-stable-decay) holds '
    'the peak and then decays linearly.',
    ('cosine', 'constant', 'wsd'),
    scope=ADJUSTABLE,
  )
  decay_fraction: float = setting(
    0.2,
    'Fraction of `total_steps` over which the `wsd` schedule decays.',
    POSITIVE_SHARE,
    scope=ADJUSTABLE,
    needs='inner.schedule=wsd',
  )
  warmup_steps: int = setting(
    50, 'Inner steps of linear warm-up.', scope=ADJUSTABLE
  )
  warmup_lr_ratio: float = setting(
    0.0,
    'First learning rate of the warm-up as a fraction of the peak.',
    SHARE,
    scope=ADJUSTABLE,
    needs='inner.warmup_steps',
  )
  total_steps: int = setting(
    600,
    'Inner steps until the decay ends.',
    COUNT,
    derived='steps',
    scope=ADJUSTABLE,
    needs='inner.schedule!=constant',
  )
  min_lr_ratio: float = setting(
    0.1,
    'Final learning rate as a fraction of the peak.',
    SHARE,
    scope=ADJUSTABLE,
    needs='inner.schedule!=constant',
  )
  weight_decay: float = setting(
    0.1, 'Weight decay of matrices other than embeddings.', scope=ADJUSTABLE
  )
  decay_all: bool = setting(
    False,
    'Also apply weight decay to embeddings, gains and biases.',
    scope=ADJUSTABLE,
    needs='inner.weight_decay',
  )
  beta1: float = setting(0.9, 'Decay of the first moment.', FRACTION)
  beta2: float = setting(0.95, 'Decay of the second moment.', FRACTION)
  clip: float = setting(
    1.0, 'Maximum global gradient norm; 0 disables clipping.', scope=ADJUSTABLE
  )
  accumulate: int = setting(
    1, 'Microbatches per inner step.', COUNT, scope=ISLAND
  )
  bf16: bool = setting(
    False, 'Multiply in bfloat16; parameters stay in float32.'
  )
  fp8: bool = setting(
    False,
    "Multiply the built-in transformer's projections in FP8 during training.",
    scope=ISLAND,
  )
  rewarm: int = setting(
    0,
    'Warm-up steps of an island that joins without optimizer state. With 0, '
    "it takes ten if a peer's state was too large for its link; 1 means none.",
    scope=ADJUSTABLE,
    runtimes='not one_program',
  )
  relative_state: bool = setting(
    False,
    'Let any copy of the parameters in the optimizer state follow the merges. '
    'A drift correction needs false.',
    fallback=True,
  )
  shared_noise: bool = setting(
    False,
    'Let the optimizer draw the same random numbers on all islands.',
    scope=CHANGEABLE,
  )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MeshOptions:
  """Devices of one island along each axis; -1 takes the remaining ones."""

  data: int = setting(-1, 'Devices that split the batch.', OFF_OR_COUNT)
  fsdp: int = setting(
    1, 'Devices that split the batch and the parameters.', OFF_OR_COUNT
  )
  tensor: int = setting(1, 'Devices that split matrices.', OFF_OR_COUNT)
  expert: int = setting(
    1, 'Devices that split the batch and the experts.', OFF_OR_COUNT
  )
  topology: str = setting(
    '',
    'Devices of an island, for `plan` and the launchers: a TPU slice, or GPUs '
    'as KIND:COUNT or KIND:HOSTSxCOUNT. With one_program, those of all islands.',
    topologies.Allowed(),
  )
  processes: int = setting(
    1,
    'Processes per island, each with equally many devices. With one_program, '
    'those of all islands.',
    COUNT,
    runtimes='processes, one_program',
  )
  offload: bool = setting(
    False,
    'Keep anchors and pending updates in pinned host memory.',
    runtimes='not one_program',
  )
  peak_tflops: float = setting(
    0.0,
    'Peak dense bf16 TFLOP/s of one device, for MFU; 0 looks the device up.',
    runtimes='not virtual',
  )

  @property
  def sizes(self) -> tuple[int, ...]:
    return (self.data, self.fsdp, self.tensor, self.expert)
