r"""Compression: how few bits a parameter do, in each direction.

Question: does four bits cost nothing, and do two break the run?

  python experiments/compression/run.py

Rebase keeps in the parameters what the codec has lost of a contribution, so
error feedback is built in; overwriting loses it, unless it is fed back.
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import study


def arm(name: str, **sync: object) -> study.Arm:
  return study.Arm(name, {f'sync.{k}': v for k, v in sync.items()})


CODECS = ('f32', 'bf16', 'int8', 'int4', 'fp4_e3m0', 'int2')
ARMS = [
  *(arm(f'{codec} up', upload=codec) for codec in CODECS),
  *(arm(f'{codec} down', download=codec) for codec in CODECS[1:]),
  arm('int4 both ways', upload='int4', download='int4'),
  arm('overwrite, f32', adopt='overwrite'),
  *(
    arm(
      f'overwrite, {codec} up{", feedback" if feedback else ""}',
      adopt='overwrite', upload=codec, error_feedback=feedback,
    )
    for codec in ('int4', 'int2')
    for feedback in (False, True)
  ),
]  # fmt: skip
STOCK = 'f32 up'
STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=study.narrowing(
    ARMS,
    always=(
      STOCK,
      'bf16 up',
      'int4 up',
      'int4 both ways',
      'int2 up',
      'overwrite, int2 up',
      'overwrite, int2 up, feedback',
    ),
    best=0,
  ),
  tables=lambda rows: study.arms_table(rows, ARMS, STOCK),
  smoke=(arm('int4 both ways', upload='int4', download='int4'),),
  curves=lambda rows: study.names(ARMS),
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
