"""Builds the outer optimizer, merge rule and codecs that a run names.

Each is either built in or the user's own, which is tried out here so that a
mistake is reported before the run starts.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
import contextlib
import dataclasses
import functools
import hashlib
import math
from typing import TYPE_CHECKING

import jax
import numpy as np
import optax

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import contributions
from diloco_jax.algorithm import slice_labels
from diloco_jax.algorithm import sparsify
from diloco_jax.algorithm import uploads as uploads_lib
from diloco_jax.algorithm.checked_rule import CheckedRule
from diloco_jax.config import method as method_lib
from diloco_jax.config import presets
from diloco_jax.config.schema import RunConfig
from diloco_jax.config.user_code import ISLAND_RULE
from diloco_jax.config.user_code import UPLOAD_FILTER
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.errors import check_all
from diloco_jax.host import extensions
from diloco_jax.host import per_run
from diloco_jax.outer_options import OuterRuleOptions
from diloco_jax.protocol import settings
from diloco_jax.pytrees import PyTree
from diloco_jax.training import validation

if TYPE_CHECKING:  # `connect` imports neither Flax nor Grain.
  from diloco_jax.tasks.base import Task

Specs = Mapping[str, jax.ShapeDtypeStruct]
# A larger fragment is first tried with the smallest tensor of each rank.
_MERGED_VALUES_MAX = 1 << 24


def expected_merges(run: RunConfig, step_tokens: int = 0) -> int:
  """Returns the most merges of any fragment, with equal, healthy islands.

  Args:
    run: The configuration, with its fragments settled.
    step_tokens: The tokens in one step of one island, for `sync.token_budget`.
  """
  steps = run.steps - run.branch.step
  if run.sync.token_budget >= 0 and step_tokens:
    tokens = run.sync.token_budget - run.branch.tokens
    steps = min(steps, math.ceil(tokens / (step_tokens * run.island_count)))
  return run.branch.merges + _merges_in(run, steps)


def _merges_in(run: RunConfig, steps: int) -> int:
  period, mode = run.sync.period, run.sync.mode
  stride = period // run.sync.fragments
  if mode == settings.FREE and run.sync.stop == settings.STOP_ROUNDS:
    return math.ceil(math.ceil(steps / stride) / run.sync.fragments) + 1
  # The first fragment is sent after `stride` steps, and then once a period.
  periods, rest = divmod(steps - stride, period)
  rounds = run.island_count if mode == settings.EACH else 1
  return max(1, (periods + 1) * rounds + (rest > 0))  # The drain merges `rest`.


def total_merges(run: RunConfig, task: 'Task | None') -> int:
  """Like `expected_merges`, with the tokens in a batch of the task."""
  if task is None or run.sync.token_budget < 0:
    return expected_merges(run)
  from diloco_jax.runs.corpus import preparation
  from diloco_jax.runs.corpus.reader import Reader

  batch = preparation.blank_batch(task) or Reader(task).first_batch(run.lanes)
  return expected_merges(run, validation.batch_tokens(task, batch))


def outer_optimizer(
  run: RunConfig, task: 'Task | None' = None
) -> optax.GradientTransformation:
  """Returns the optimizer of each fragment.

  Args:
    run: The configuration, with its fragments settled.
    task: Converts `sync.token_budget` to steps; without it, `steps` counts.
  """
  if not extensions.is_path(run.outer.rule):
    return A.from_options(run.outer, run.island_count)
  outer = dataclasses.replace(
    run.outer, buffer=run.outer.buffer or run.island_count
  )
  options = OuterRuleOptions(
    **dataclasses.asdict(outer),
    total_merges=total_merges(run, task),
    islands=run.island_rows,
  )
  with extensions.blamed('outer.rule', outer.rule):
    tx = _load(run, 'outer.rule', outer.rule)(options)
  if not extensions.is_optimizer(tx):
    got = f'a result of type {type(tx).__name__}'
    raise _error('outer.rule', outer.rule, got, 'optax.GradientTransformation')
  tx = contributions.for_islands(tx, options.islands)
  tx = slice_labels.by_path(tx)
  return A.counted(tx, outer.restart_every)


def merge_rule(run: RunConfig) -> str | A.MergeFn:
  """Returns the name of a built-in merge rule, or the user's function."""
  value = run.sync.merge
  return _load(run, 'sync.merge', value) if extensions.is_path(value) else value


def upload(run: RunConfig) -> str | A.Codec:
  """Returns the codec of contributions."""
  if run.sync.upload == compress.TOPK:
    return compress.topk_codec(run.sync.topk, bits=2)
  return _codec(run, 'sync.upload', run.sync.upload)


def download(run: RunConfig) -> str | A.Codec:
  """Returns the codec of broadcasts."""
  if run.sync.download == compress.TOPK:
    # It has room for the values of all islands, whose sums differ more in size.
    k = min(run.sync.topk * run.island_count, sparsify.BLOCK)
    return compress.topk_codec(k, bits=4)
  return _codec(run, 'sync.download', run.sync.download)


def island_rule(run: RunConfig) -> A.IslandRule | None:
  """Returns the user's island rule, if the run names one."""
  value = run.sync.island_rule
  if not value or run.preset == presets.DATA_PARALLEL:
    return None
  with extensions.blamed(ISLAND_RULE, value):
    rule: A.IslandRule = _load(run, ISLAND_RULE, value)(run)
    CheckedRule(rule, run.sync.adopt, run.sync.alpha)
  return rule


def upload_filter(run: RunConfig) -> uploads_lib.UploadFilter | None:
  """Returns the function that selects what each island uploads, if there is one."""
  value = run.sync.upload_filter
  if not value or run.preset == presets.DATA_PARALLEL:
    return None
  return _load(run, UPLOAD_FILTER, value)


def uploads(
  run: RunConfig, partition: A.Partition
) -> uploads_lib.Uploads | None:
  """Returns that function's choices."""
  if (declared := upload_filter(run)) is None:
    return None
  with extensions.blamed(UPLOAD_FILTER, run.sync.upload_filter):
    return uploads_lib.Uploads(declared, partition, run.starting_islands)


def checked_rule(
  run: RunConfig, given: A.IslandRule | None = None
) -> CheckedRule | None:
  """Returns the given island rule or else the run's, ready to be called."""
  rule = island_rule(run) if given is None else given
  if rule is None:
    return None
  return CheckedRule(rule, run.sync.adopt, run.sync.alpha, run.starting_islands)


def _encoded_bytes(specs: Specs, codec: str | A.Codec) -> int:
  return sum(
    math.prod(shape) * np.dtype(dtype).itemsize
    for shape, dtype in A.encoded_spec(specs, codec)
  )


def wire_bytes(
  partition: A.Partition, fragment: int, codec: str | A.Codec
) -> int:
  """Returns the size of an encoded fragment."""
  return _encoded_bytes(partition.specs(fragment), codec)


def _messages(run: RunConfig, partition: A.Partition) -> list[list[Specs]]:
  """Returns the tensors of each fragment's message, for each island that differs."""
  whole: list[Specs] = [partition.specs(p) for p in range(len(partition.sizes))]
  if (chosen := uploads(run, partition)) is None:
    return [whole]
  return [
    [chosen.selection(p, k).specs(x) for p, x in enumerate(whole)]
    for k in range(chosen.islands)
  ]


def upload_bytes(run: RunConfig, partition: A.Partition) -> list[list[int]]:
  """Returns the size of each fragment's message, for each island that differs."""
  codec = upload(run)
  return [
    [_encoded_bytes(x, codec) for x in own] for own in _messages(run, partition)
  ]


def check(run: RunConfig, partition: A.Partition) -> None:
  """Raises UserError if the user's functions do not fit these fragments."""
  fragments = [partition.specs(p) for p in range(len(partition.sizes))]
  if chosen := uploads(run, partition):
    extensions.blamed(UPLOAD_FILTER, run.sync.upload_filter)(chosen.check)()
  messages = [x for own in _messages(run, partition) for x in own]
  checks = (
    (_check_optimizer, 'outer.rule', run.outer.rule, fragments),
    (_check_merge, 'sync.merge', run.sync.merge, fragments),
    (_check_codec, 'sync.upload', run.sync.upload, messages),
    (_check_codec, 'sync.download', run.sync.download, fragments),
    (_check_island_rule, ISLAND_RULE, run.sync.island_rule, fragments),
  )
  check_all(
    functools.partial(
      extensions.blamed(setting, value)(one), setting, value, run, specs
    )
    for one, setting, value, specs in checks
    if extensions.is_path(value)
  )


def part(run: RunConfig, setting: str) -> PyTree:
  """Returns the part of the run's method that a setting stands for."""
  return getattr(method_lib.made(run), method_lib.FIELDS[setting])


def inner_optimizer(run: RunConfig) -> PyTree:
  """Returns the method's inner optimizer. JAX traces one object only once."""
  return per_run.once(('inner', run), lambda: part(run, 'inner.optimizer'))


def _load(run: RunConfig, setting: str, value: str) -> Callable[..., PyTree]:
  if method_lib.is_part(value):
    found: Callable[..., PyTree] = part(run, setting)
    return (
      found if setting in ('sync.merge', UPLOAD_FILTER) else lambda _: found
    )
  return extensions.load(setting, value)


def _error(setting: str, value: str, got: str, expected: str) -> UserError:
  return UserError([Problem(f'{setting}={value}', got, expected, '')])


def _codec(run: RunConfig, setting: str, value: str) -> str | A.Codec:
  if not extensions.is_path(value):
    return value
  with extensions.blamed(setting, value):
    if method_lib.is_part(value):
      made = compress.as_codec(part(run, setting))
      return compress.for_islands(made, run.starting_islands)
    codec = _load(run, setting, value)()
  if not all(callable(getattr(codec, x, None)) for x in ('encode', 'decode')):
    got = f'a result of type {type(codec).__name__}'
    expected = 'an object with encode(x) and decode(arrays, shape)'
    raise _error(setting, value, got, expected)
  # Payloads carry this name, which is compared and never looked up.
  name = f'custom-{hashlib.sha256(value.encode()).hexdigest()[:16]}'
  return A.custom_codec(name, codec, run.starting_islands)


def _described(leaf: PyTree) -> str:
  if not isinstance(leaf, jax.ShapeDtypeStruct):
    return f'a {type(leaf).__name__}'
  return f'{leaf.dtype}{list(leaf.shape)}'


def _check_like(setting: str, value: str, got: PyTree, specs: Specs) -> None:
  """Raises UserError unless a result is a fragment of f32 tensors."""
  if not isinstance(got, Mapping) or got.keys() != specs.keys():
    found = f'keys {list(got)[:4]}' if isinstance(got, Mapping) else ''
    expected = f'a dict with the keys of its input, such as {next(iter(specs))}'
    raise _error(setting, value, found or _described(got), expected)
  for name, spec in specs.items():
    if _described(got[name]) != _described(spec):
      found = f'{_described(got[name])} for {name}'
      raise _error(setting, value, found, _described(spec))


def _check_optimizer(
  setting: str, value: str, run: RunConfig, fragments: Sequence[Specs]
) -> None:
  tx = outer_optimizer(run)

  def step(theta: PyTree) -> PyTree:
    updates, _ = tx.update(theta, tx.init(theta), theta)
    return optax.apply_updates(theta, updates)

  for specs in fragments:
    _check_like(setting, value, jax.eval_shape(step, specs), specs)


def _check_merge(
  setting: str, value: str, run: RunConfig, fragments: Sequence[Specs]
) -> None:
  rule = jax.jit(_load(run, setting, value))
  smallest = min(fragments, key=lambda x: sum(y.size for y in x.values()))
  trials = [(specs, run.island_count) for specs in fragments]
  trials += [(smallest, count) for count in range(1, run.lanes + 1)]
  for specs, count in trials:
    weights = jax.ShapeDtypeStruct((count,), np.float32)
    _check_like(
      setting, value, rule.eval_shape([specs] * count, weights), specs
    )
  # Any round may close with few islands, of which trimming can leave none.
  by_size = sorted(smallest, key=lambda x: -smallest[x].size)
  few = {smallest[x].ndim: x for x in by_size}.values()
  is_large = sum(x.size for x in smallest.values()) > _MERGED_VALUES_MAX

  def is_finite(names: Iterable[str], count: int) -> bool:
    delta = {x: np.ones(smallest[x].shape, np.float32) for x in names}
    return _is_finite(rule([delta] * count, np.ones(count, np.float32)))

  for count in range(1, min(run.lanes, 2) + 1):
    # Merging a whole model can take minutes, but a rule may need all tensors.
    with contextlib.suppress(Exception):
      if is_large and is_finite(few, count):
        continue
    if not is_finite(smallest, count):
      got = f'NaN or infinity from a round with {count} of the islands'
      raise _error(setting, value, got, 'finite values for any number of them')


def _check_island_rule(
  setting: str, value: str, run: RunConfig, fragments: Sequence[Specs]
) -> None:
  del setting, value
  rule = checked_rule(run)
  if rule is None:
    return
  for specs in fragments:
    jax.eval_shape(rule.rehearse, specs, specs, specs)


def _check_codec(
  setting: str, value: str, run: RunConfig, fragments: Sequence[Specs]
) -> None:
  codec = _codec(run, setting, value)

  def round_trip(tree: PyTree) -> PyTree:
    return A.decode(A.encode(tree, codec))

  for specs in fragments:
    _check_like(setting, value, jax.eval_shape(round_trip, specs), specs)
  shape = min((x.shape for y in fragments for x in y.values()), key=math.prod)
  if not _is_finite(round_trip({'': np.zeros(shape, np.float32)})):
    got = 'NaN or infinity from a tensor of zeros'
    raise _error(setting, value, got, 'finite values')


def _is_finite(tree: PyTree) -> bool:
  return all(np.isfinite(x).all() for x in jax.tree.leaves(tree))
