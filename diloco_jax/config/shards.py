"""What a run whose syncer is in several shards may be (see `sync.shards`)."""

from diloco_jax.config import presets
from diloco_jax.config import validation
from diloco_jax.config.schema import Flat
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

# What several shards do not go with: path, its only value, how to say that.
ALONE = (
  ('sync.round_members', 'all', 'all'),
  ('metrics.tape_payloads', False, 'false'),
)


def check(flat: Flat, fragments_given: bool = False) -> list[Problem]:
  """Settings that do not go with several shards."""
  shards = flat['sync.shards']
  if shards == 1:
    return []
  if flat['preset'] == presets.DATA_PARALLEL:
    return [
      Problem(
        'sync.shards',
        str(shards),
        f'1 with preset {presets.DATA_PARALLEL}',
        'one island averages the gradients; there is one fragment',
      )
    ]
  problems = [
    Problem(
      path,
      str(flat[path]),
      f'{said} with sync.shards = {shards}',
      f'drop {path}, or set sync.shards=1',
    )
    for path, only, said in ALONE
    if flat[path] != only
  ]
  fragments = flat['sync.fragments']  # The preset's may still be lowered.
  if shards > fragments or (fragments_given and fragments % shards):
    problems.append(_uneven(shards, fragments))
  return problems


def check_fragments(shards: int, fragments: int) -> None:
  """Raises UserError where fragments cannot be shared out evenly."""
  if fragments % shards:
    raise UserError([_uneven(shards, fragments)])


def _uneven(shards: int, fragments: int) -> Problem:
  possible = validation.divisors(fragments, fragments)
  return Problem(
    'sync.shards',
    str(shards),
    f'a divisor of sync.fragments = {fragments}: '
    f'{", ".join(map(str, possible))}',
    'every shard owns as many fragments',
  )


def check_addresses(address: str, shards: int) -> None:
  """Raises UserError where an island is not told of every shard."""
  count = len(address.split(','))
  if count != shards:
    raise UserError(
      [
        Problem(
          f'syncer {address}',
          f'{count} address(es)',
          f'{shards}, one for each shard of the run',
          'give them in order, with commas: HOST:PORT,HOST:PORT',
        )
      ]
    )


def refuse(shards: int, what: str) -> None:
  """Raises UserError where something knows one syncer only."""
  if shards > 1:
    raise UserError(
      [
        Problem(
          'sync.shards',
          str(shards),
          f'1: {what} has one syncer',
          'set sync.shards=1',
        )
      ]
    )
