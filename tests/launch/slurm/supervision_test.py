"""A job that has run well replaces its successor, also in a full queue."""

from unittest import mock

import pytest

from diloco_jax.launch.slurm import jobs
from diloco_jax.launch.slurm import supervision


@pytest.mark.parametrize(
  ('refusal', 'expected'),
  [
    ('', ['submit', 'cancel']),
    ('QOSMaxSubmitJobPerUserLimit', ['submit', 'cancel', 'submit']),
    ('AssocGrpSubmitJobsLimit', ['submit', 'cancel', 'submit']),
    ('Required partition not available', ['submit', 'failed']),
  ],
)
def test_the_successor_is_cancelled_first_only_to_make_room(refusal, expected):
  slurm = mock.Mock()
  slurm.jobs = lambda: [mock.Mock(number=7, role='syncer', state=jobs.PENDING)]
  slurm.submit.side_effect = [jobs.SlurmError(refusal), 8] if refusal else [8]
  with mock.patch.object(jobs, 'call', slurm.cancel):
    try:
      supervision._forgive(slurm, 'first attempt')
    except jobs.SlurmError:
      slurm.failed()
  assert [name for name, _, _ in slurm.mock_calls] == expected
