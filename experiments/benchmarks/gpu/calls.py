"""Chooses the next calls of `.ci/gpu` from the recorded rows."""

from collections.abc import Iterator, Sequence
import functools
import subprocess

from diloco_jax.telemetry.jsonl import Row
from experiments.benchmarks.gpu import parts
from experiments.benchmarks.gpu import runner

# Each entry names parts and jobs that share their calls. The most valuable is first.
BY_WORTH = (
  ('checks-quickstart', 'recipe'),
  ('steps',),
  (parts.STUDY,),
  ('islands', 'virtual'),
  ('checks',),
)
_COMPILATION_S = 90  # Jobs that start together share this time.
_FILLED = 0.9  # The rest of a call's limit is for jobs that take longer.


@functools.cache
def _is_current(commit: str) -> bool:
  """Returns whether the package is unchanged since a commit."""
  command = ['git', 'diff', '--quiet', commit, '--', 'diloco_jax']
  return not subprocess.call(command, stderr=subprocess.DEVNULL)


def seconds(jobs: Sequence[parts.Job]) -> float:
  """Returns the expected time of a call."""
  sharing = {parts.part_of(x) for x in jobs if not x.is_alone}
  return sum(x.seconds for x in jobs) + _COMPILATION_S * len(sharing)


def _packed(
  jobs: Sequence[parts.Job], limit_s: float
) -> Iterator[list[parts.Job]]:
  """Divides jobs into calls, and keeps their order."""
  call: list[parts.Job] = []
  for job in jobs:
    if call and seconds([*call, job]) > _FILLED * limit_s:
      yield call
      call = []
    call.append(job)
  if call:
    yield call


def _names(call: Sequence[parts.Job]) -> list[str]:
  """Names the jobs of a call, or their part if the call has all of it."""
  names = []
  for job in call:
    part = parts.part_of(job)
    names.append(part if set(parts.PARTS[part]) <= set(call) else job.name)
  return list(dict.fromkeys(names))


def _calls(due: set[str], limit_s: float) -> Iterator[str]:
  """Yields the calls that run the named jobs, and the study if that is named."""
  due = set(due)
  for names in BY_WORTH:
    if due.intersection(names) == {parts.STUDY}:
      yield f'.ci/gpu {parts.STUDY}  # Repeat it until no trial is left.'
    jobs = [x for x in parts.named(names) if x.name in due]
    due -= {x.name for x in jobs}
    for call in _packed(jobs, limit_s):
      yield f'.ci/gpu {" ".join(_names(call))}  # About {seconds(call):.0f} s.'


def next_calls(rows: Sequence[Row], limit_s: float) -> Iterator[str]:
  """Yields a shell script: first what has no result, and then what has an old one."""
  passed = [x for x in rows if x['status'] == runner.OK]
  measured = {x['job'] for x in passed}
  current = {x['job'] for x in passed if _is_current(x['commit'])}
  jobs = {x.name for x in parts.named(list(parts.PARTS))}
  missing = jobs - measured
  if parts.study(rows):
    missing.add(parts.STUDY)
  if missing:
    yield '# These jobs have no result yet.'
    yield from _calls(missing, limit_s)
  if old := jobs & measured - current:
    yield '# The package has changed since these jobs ran.'
    yield from _calls(old, limit_s)
  if not missing and not old:
    yield '# All results are current.'
