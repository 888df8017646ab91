"""The script of the syncer's job, with a shell function in place of sbatch."""

import re

import pytest

from diloco_jax.config.schema import RestartOptions
from diloco_jax.launch.slurm import jobs
from diloco_jax.launch.slurm import succession


@pytest.mark.parametrize(
  ('attempt', 'tries_max', 'submitted'),
  [
    (1, 8, ['bash 2']),
    (2, 8, ['--begin=now+60 bash 3']),
    (4, 8, ['--begin=now+240 bash 5']),
    (8, 8, ['--begin=now+3600 bash 9']),
    (9, 8, []),
    (99, 0, ['--begin=now+3600 bash 100']),
  ],
)
def test_successors_back_off_without_the_storage(
  attempt, tries_max, submitted, tmp_path
):
  queue = jobs.Queue(tmp_path / "it's $(gone) {}")
  job = jobs.Request(
    'syncer', ('--last',), '#!/bin/bash\necho ran $DILOCO_JAX_ATTEMPT\n'
  )
  script = succession.chained(
    job, queue, RestartOptions(tries_max=tries_max)
  ).script
  sbatch = 'export SLURM_JOB_ID=7; sbatch() { echo "$@" $SLURM_JOB_ID; }\n'
  output = jobs.call('bash', '-s', str(attempt), stdin=sbatch + script)
  assert re.findall('--last (.*)', output) == submitted
  assert output.endswith(f'ran {attempt}\n')
