r"""The storm, and the same run without faults, for some seeds.

  python experiments/chaos/storms.py --seeds=0,1,2 --folder=runs/storms

Each seed takes 11 minutes under faults, and about 5 for its reference: the
same configuration in virtual time, without faults. A row for
each is appended to storms.jsonl.
"""

import argparse
import pathlib

import studies

REFERENCE = ('--config.chaos=', '--config.launch.runtime=virtual')
KEPT = (
  'status', 'inner_steps_total', 'merges', 'effective_h', 'eval_loss',
  'train_s', 'goodput', 'global_downtime_s', 'islands_live',
  'islands_participating', 'islands_committed', 'tokens_trained',
  'tokens_merged', 'tokens_lost', 'tokens_pending', 'tokens_repeated',
  'refusals', 'rounds_closed',
)  # fmt: skip


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--seeds', default='0,1,2')
  parser.add_argument('--arms', default='storm,reference')
  parser.add_argument('--folder', type=pathlib.Path, required=True)
  args = parser.parse_args()
  for seed in map(int, args.seeds.split(',')):
    for arm in args.arms.split(','):
      workdir = (args.folder / f'{arm}_{seed}').absolute()
      flags = REFERENCE if arm == 'reference' else ()
      code, found = studies.train(
        'storm', workdir, (f'--config.seed={seed}', *flags)
      )
      row = {'arm': arm, 'seed': seed, 'code': code}
      row |= {key: found[key] for key in KEPT}
      row['faults'] = found['faults']
      row['chaos'] = found.get('chaos')
      studies.keep('storms', row)


if __name__ == '__main__':
  main()
