"""Configuration: a mutable ConfigDict at the border, a frozen RunConfig inside.

Every key is declared here, once, with its unit. What is left to the preset is
a typed placeholder, so that a setting is always told from a default.
"""

from collections.abc import Iterable
import dataclasses
import pathlib
from typing import Any

from ml_collections import ConfigDict
from ml_collections.config_dict import placeholder

from diloco_jax.config import automatic
from diloco_jax.config import metrics
from diloco_jax.config import overrides
from diloco_jax.config import presets
from diloco_jax.config import pretrained as pretrained_config
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import shards
from diloco_jax.config import tasks
from diloco_jax.config import validation
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import tokenizer
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import settings

Flat = dict[str, Any]  # setting by dotted path
Section = dict[str, Any]  # setting by name


def _inner() -> Section:
  return {
    'optimizer': 'adamw',
    'lr': 6e-3,  # peak learning rate
    'warmup_steps': 50,  # inner steps of linear warm-up
    'total_steps': placeholder(int),  # inner steps of the cosine; left: `steps`
    'min_lr_ratio': 0.1,  # last learning rate / peak; it stays there
    'weight_decay': 0.1,  # of matrices, a factor of the learning rate
    'beta1': 0.9,  # decay of the first moment
    'beta2': 0.95,  # decay of the second moment
    'clip': 1.0,  # largest global norm of the gradient; 0: not clipped
    'accumulate': 1,  # parts of a batch, one after the other
    'bf16': False,  # multiply in bfloat16, parameters stay f32
    'rewarm': 0,  # inner steps of a newcomer's ramp without moments
  }


def _outer() -> Section:
  return {
    # nesterov, sgd, delayed_nesterov, heloco, adam
    'rule': placeholder(str),
    'lr': placeholder(float),  # η
    'momentum': placeholder(float),  # μ
    'buffer': 0,  # N of delayed_nesterov, merges; 0: as many as islands
    'share': 0.0,  # c of delayed_nesterov, 0 to 1/N
    'restart_every': 0,  # merges until the momentum starts anew; 0: never
  }


def _sync() -> Section:
  return {
    'fragments': placeholder(int),  # P, parts that are merged in turn
    # Which tensors are in one: balanced, and by layers sequential, strided.
    'strategy': 'balanced',
    # Split large tensors across fragments to even out their sizes; default true.
    'split': placeholder(bool),
    'period': placeholder(int),  # H, inner steps between syncs of a fragment
    'overlap': placeholder(int),  # τ, inner steps from capture to adoption
    # Keep as many rounds in flight as H needs; default true unless τ is set.
    'adaptive_overlap': placeholder(bool),
    'quorum': placeholder(int),  # K, islands; 0: all live ones
    'grace_gamma': placeholder(float),  # γ, share of the slack that is waited
    'grace_steps_min': placeholder(float),  # inner steps that are waited anyway
    'grace_steps_max': placeholder(float),  # inner steps; 0: no grace window
    # Let the grace window follow the islands' measured response times; default
    # true unless grace_steps_max is set.
    'adaptive_grace': placeholder(bool),
    # What ends training. steps (default): the islands together have done
    # islands × steps inner steps; rounds: `steps` global steps are merged.
    'stop': placeholder(str),
    'block': placeholder(bool),  # true: lock step, islands wait for a merge
    'round_members': placeholder(str),  # all, each: a round is one island's
    'adopt': placeholder(str),  # overwrite, blend, rebase
    'alpha': placeholder(float),  # blend: share of the local value that stays
    # mean; rda (radial-directional averaging), tensor by tensor; rda_whole, a
    # fragment at once.
    'merge': placeholder(str),
    'islands_max': 0,  # islands that may take part; 0: as many as `islands`
    'shards': 1,  # syncers, each with as many of the fragments; divides P
    # A Δ counts (1 + versions since its base)^-power; 0: as if it were fresh.
    'staleness_power': placeholder(float),
    # round_members=each: a slow island makes fewer inner steps, so that it
    # takes as long as the fastest, but at least so many; 0: all H.
    'dylu_min': placeholder(int),
    'staleness_max': -1,  # versions; older contributions are refused; -1: off
    'token_budget': -1,  # merged tokens that end the run; -1: none
    # Codecs, from 32 to 2 bits a parameter: f32, bf16, int8, int4, fp4_e3m0,
    # int2. Below 16 bits broadcasts say what has changed.
    'upload': 'f32',  # of contributions
    'download': 'f32',  # of broadcasts
    'error_feedback': False,  # give what the codec lost with the next one
    # Timeouts, leases and factors; declared with units in protocol/settings.py.
    'limits': dataclasses.asdict(settings.Limits()),
  }


def _mesh() -> Section:
  return {
    'data': -1,  # devices of an island along each axis; -1: all the others
    'fsdp': 1,  # parameters are split, the batch too
    'tensor': 1,  # matrices are split
    'expert': 1,  # the experts of a mixture are split, the batch too
    'topology': '',  # TPU slice of an island, for `plan` and Ray: v5e:4x4, ...
    # Of one island, each with as many devices; they end and start together.
    'processes': 1,
    # Anchors, and values until they are adopted, in pinned memory of the host.
    'offload': False,
  }


def _launch() -> Section:
  return {
    'runtime': 'processes',  # processes, threads, ray
    'step_floor_ms': 0.0,  # an inner step takes at least this long
    'speed': 1.0,  # 0.5: steps take twice as long, as on a slower device
    # What single islands have otherwise: 2.data.batch=4,3.launch.speed=0.8
    'unequal': '',
    'address': '127.0.0.1',  # the syncer listens here
    'port': 0,  # 0: any free one
    'pin_cores': True,  # one core for each island process, in turn
    'ray_address': '',  # HOST:PORT of a cluster, or auto; '': one made here
    'ray_cpus': 1.0,  # for each process of an island
    'ray_gpus': -1.0,  # likewise; -1: one, where the cluster has any
    'ray_wait_s': 300.0,  # for the syncer's place, and for that of one island
    'transport': {
      'chunk_bytes': 1 << 20,  # of one piece of a payload on the stream
      'message_bytes_max': 1 << 34,  # larger payloads are refused
      'inflight_bytes_max': 1 << 34,  # not yet sent, per connection
      'queue_max': 4096,  # messages not yet sent, per connection
      'connect_timeout_s': 10.0,
      'deadline_s': 60.0,  # a stream without progress is given up after
      'backoff_first_s': 0.1,  # before connecting again, doubling
      'backoff_max_s': 5.0,
      'keepalive_s': 10.0,
      'tls_cert': '',  # PEM files; '': no TLS
      'tls_key': '',
      'tls_ca': '',
      'mutual_tls': False,  # islands show a certificate too
    },
    'restart': {
      'enabled': True,  # what dies is started again
      'backoff_first_s': 0.5,  # before the first restart; doubles
      'backoff_max_s': 60.0,
      'forgive_s': 60.0,  # up for so long: the next death is a first one
      'tries_max': 8,  # deaths in a row before it is given up; 0: never
      'start_timeout_s': 600.0,  # to join; a start that takes longer is hung
      'freeze_s': 20.0,  # without any progress: hung, and replaced
    },
  }


def _checkpoint() -> Section:
  return {
    # Shortest time between saves in seconds; default 30; 0: only the final model.
    'every_s': placeholder(float),
    # The interval grows until saving takes at most this share of the time;
    # default 0.05, or 0 (a fixed interval) if every_s is set.
    'time_share': placeholder(float),
    'keep': 3,  # saves kept
  }


def default_config(task: str = tasks.LANGUAGE_MODEL) -> ConfigDict:
  """All settings with their defaults: every file starts from here.

  Not locked, so that `check` names all unknown keys of a file at once; the
  command line locks it before the flags come in.

  Args:
    task: what is trained, a key of `config_tasks.SECTIONS`; the sections
      `model` and `data` are its own.
  """
  sections = tasks.SECTIONS[task]
  return ConfigDict(
    {
      'seed': 0,  # every random stream of the run comes from it
      'preset': presets.DECOUPLED_DILOCO,  # fills in what sync and outer leave
      'islands': 4,  # M
      'steps': 600,  # global steps of the run
      'task': task,  # what is trained
      # Initial parameters: a run directory, a Hugging Face model folder or
      # hf:NAME; '': random.
      'init_from': '',
      'model': sections.model(),
      'data': sections.data(),
      'inner': _inner(),
      'outer': _outer(),
      'sync': _sync(),
      'mesh': _mesh(),
      'launch': _launch(),
      'checkpoint': _checkpoint(),
      'chaos': '',  # path of a plan of faults; '': none
      'metrics': metrics.section(),
    }
  ).unlock()


def leaf_types(config: ConfigDict, prefix: str = '') -> dict[str, type]:
  """The type of every setting by its dotted path."""
  types: dict[str, type] = {}
  for name in config:
    path = schema.join(prefix, name)
    if config.get_type(name) is ConfigDict:
      types.update(leaf_types(config[name], path))
    else:
      types[path] = config.get_type(name)
  return types


def _template(task: str) -> dict[str, tuple[type, Any]]:
  config = default_config(task)
  flat = schema.flatten(config.to_dict())
  return {path: (kind, flat[path]) for path, kind in leaf_types(config).items()}


def check(
  config: Any,
  flags: Iterable[str] = (),
  async_mode: bool | None = None,
  workdir: pathlib.Path | None = None,
) -> tuple[Flat, tuple[str, ...]]:
  """Every setting, and the paths of the preset settings that were given.

  Imports no jax. For the arguments see `resolve`. Raises UserError with every
  problem that can be found without devices.
  """
  if not isinstance(config, ConfigDict):
    name = type(config).__name__
    problem = Problem(
      'get_config()', name, 'a ConfigDict', 'return default_config(), changed'
    )
    raise UserError([problem])
  tree = config.to_dict()
  task, mismatch = tasks.made_for(tree)
  template = _template(task)
  flat, problems = validation.fit_structure(schema.flatten(tree), template)
  problems += mismatch
  wrong = validation.check_values(flat)
  problems += wrong
  for problem in wrong:
    # Defaults stand in for the rest of the checks.
    flat[problem.where] = template[problem.where][1]
  given_flags = frozenset(flags)
  problems += pretrained_config.apply(flat, given_flags, workdir)
  problems += presets.choose_mode(flat, given_flags, async_mode)
  if flat['preset'] == presets.DATA_PARALLEL:
    problems += presets.settle_data_parallel(flat, given_flags)
  given = presets.fill_in(flat)
  problems += automatic.fill_in(flat, given)
  if flat['inner.total_steps'] is None:
    flat['inner.total_steps'] = flat['steps']
  else:
    given['inner.total_steps'] = flat['inner.total_steps']
  problems += validation.check_sync(flat, given)
  problems += validation.check_options(flat, given)
  problems += shards.check(flat)
  problems += validation.check_limits(flat)
  problems += metrics.check(flat)
  whole = flat['preset'] == presets.DATA_PARALLEL
  batch = flat['data.batch'] * (flat['islands'] if whole else 1)
  problems += overrides.check_island(flat, batch)
  if flat.get('data.tokenizer'):
    try:
      tokenizer.check_vocabulary(flat['data.tokenizer'], flat['model.vocab'])
    except UserError as e:
      problems += e.problems
  if problems:
    raise UserError(problems)
  return flat, tuple(sorted(given))


def resolve(
  config: ConfigDict,
  *,
  flags: Iterable[str] = (),
  async_mode: bool | None = None,
  workdir: pathlib.Path | None = None,
) -> RunConfig:
  """The frozen configuration of a run.

  Args:
    config: as made by a config file and its overrides.
    flags: dotted paths that were set on the command line.
    async_mode: False is short for the preset diloco: settings that a file
      makes for its own preset do not count then, flags do. None: not given.
    workdir: The run directory. A run that is resumed there keeps the checkpoint
      and tokenizer revisions that it has recorded.

  Raises:
    UserError: every problem that can be found without devices and without
      the model; `resolve_layout` and the mesh find the others.
  """
  flat, given = check(config, flags, async_mode, workdir)
  run = serialization.build(schema.unflatten(flat), given)
  overrides.check(run)
  return run


def resolve_layout(
  run: RunConfig, fragments_max: int
) -> tuple[RunConfig, tuple[str, ...]]:
  """Fits the number of fragments P to H and to the model.

  A P left to the preset is lowered to the largest divisor of H that the model
  allows; a P that the user gave is taken or refused.

  Args:
    run: the configuration.
    fragments_max: of the model, in this strategy.

  Returns:
    The configuration, and messages for the user about what was changed.

  Raises:
    UserError: the given P is too large, or not to be shared by the shards.
  """
  assert fragments_max >= 1
  wanted, period = run.sync.fragments, run.sync.period
  possible = validation.divisors(period, fragments_max)
  if wanted in possible:
    shards.check_fragments(run.sync.shards, wanted)
    return run, ()
  if 'sync.fragments' in run.given:
    raise UserError(
      [
        Problem(
          'sync.fragments',
          str(wanted),
          f'one of {", ".join(map(str, possible))}',
          f'the model has {fragments_max} {_units(run)}, and H/P must be whole',
        )
      ]
    )
  fragments = max(p for p in possible if p <= wanted)
  shards.check_fragments(run.sync.shards, fragments)
  sync = dataclasses.replace(run.sync, fragments=fragments)
  message = (
    f'sync.fragments lowered from {wanted} to {fragments}: the largest divisor'
    f' of sync.period = {period} that {fragments_max} {_units(run)} allow'
  )
  return dataclasses.replace(run, sync=sync), (message,)


def _units(run: RunConfig) -> str:
  """What is not divided any further."""
  if run.sync.strategy == 'balanced':
    return 'tensors'
  return 'layers and tensors outside them'


def protocol_settings(
  run: RunConfig, sizes: tuple[int, ...], fingerprint: str
) -> settings.Settings:
  """The protocol's view of a run whose layout is resolved.

  Args:
    run: after `resolve_layout`.
    sizes: parameters in each fragment.
    fingerprint: of the fragment layout.
  """
  sync = run.sync
  assert len(sizes) == sync.fragments, (len(sizes), sync.fragments)
  # Keeping nothing of the local value is overwriting it.
  blend_nothing = sync.adopt == settings.BLEND and sync.alpha == 0
  return settings.Settings(
    islands=run.island_count,
    sizes=sizes,
    fingerprint=fingerprint,
    config_hash=schema.config_hash(run),
    period=sync.period,
    overlap=sync.overlap,
    steps=run.steps,
    quorum=min(sync.quorum, run.island_count),
    mode=sync.mode,
    adopt=settings.OVERWRITE if blend_nothing else sync.adopt,
    grace_gamma=sync.grace_gamma,
    grace_steps_min=sync.grace_steps_min,
    grace_steps_max=sync.grace_steps_max,
    staleness_max=sync.staleness_max,
    staleness_power=sync.staleness_power,
    dylu_min=sync.dylu_min if sync.mode == settings.EACH else 0,
    token_budget=sync.token_budget,
    rewarm_steps=run.inner.rewarm,
    islands_max=sync.islands_max,
    shards=sync.shards,
    adaptive_overlap=sync.adaptive_overlap,
    adaptive_grace=sync.adaptive_grace,
    stop=sync.stop,
    checkpoint_share=run.checkpoint.time_share,
    limits=dataclasses.replace(
      sync.limits,
      checkpoint_every_s=run.checkpoint.every_s,
      snapshot_every_s=run.checkpoint.every_s,
    ),
  )
