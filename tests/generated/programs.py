"""Draws a program from a seed. Most programs are valid, and a few must be refused.

A program is a dictionary of JSON values:

  config   The shipped config on which its file builds, or '' for the defaults.
  entry    'python' calls `diloco_jax.run`, and 'command' runs `train`.
  stages   One or two starts. Each has a `runtime`, the settings in its `file`
           and its `flags`, the `faults` of virtual time, and `how` it follows
           the first stage. The last release runs a stage with `by_release`.
  new      Further settings of all stages, from the newer extension points.

Each feature has a random stream of its own. A new feature therefore changes only
the programs that draw it, and only those need to be recorded again.
"""

import copy
import hashlib
import json
import random

from tests import releases
from tests.generated import tasks
from tests.generated import unusual

# A corrupt batch at the start of a branch, and on the only remaining island.
REGRESSIONS = (299, 399, 690)
# The estimate of the model state forgot a rare class, and cut a heavy tail short.
REGRESSIONS += (230, 369)
# A slow island was warned of a loss that it no longer had.
REGRESSIONS += (420,)
# A rise of a noisy loss was taken for rare rows.
REGRESSIONS += (44,)
# After a skipped step, a restart moved the schedule of the task's optimizer.
REGRESSIONS += (517,)
# The guards rejected healthy updates after a change of scale.
REGRESSIONS += (3, 13)
IN_CI = (0, 1, 5, 7, 8, 14, 15, 16, 21, 22, *REGRESSIONS)
# These compare their losses over many seeds, so they run with the extended tests.
LONG = (3, 369)
EXTENDED = releases.seeds('programs', 200)
STEPS = 96  # A step takes one second of virtual time.
SGD = 'tests.generated.tasks:sgd'
CODECS = ('bf16', 'int8', 'int4', 'fp4_e3m0')
LOCK_STEP = ('data_parallel', 'diloco', 'streaming_diloco')
_QUIET = {
  'metrics.eval_every_s': 0.0,
  'metrics.status_port': -1,
  'metrics.tensorboard': False,
}


class _Dice(random.Random):
  def __init__(self, feature, seed):
    super().__init__(f'{feature}/{seed}')

  def pick(self, *values):
    return self.choice(values)

  def maybe(self, probability):
    return self.random() < probability

  def some(self, probability, choices):
    """Returns a value for some of the settings."""
    drawn = {name: self.choice(x) for name, x in choices.items()}
    return {name: x for name, x in drawn.items() if self.maybe(probability)}


def _method(dice, runtime):
  presets = ['data_parallel', *2 * ['diloco', 'streaming_diloco']]
  if runtime != 'threads':  # Only lock step is reproducible in real time.
    presets += 4 * ['decoupled_diloco']
  if runtime == 'virtual':
    presets += 4 * ['async_diloco']
  settings = {'preset': dice.choice(presets), 'islands': dice.pick(2, 2, 3, 6)}
  if runtime == 'threads':
    settings['islands'] = 2
  if settings['preset'] == 'data_parallel':
    return settings | {'checkpoint.keep_every': 50}
  settings |= {
    'checkpoint.keep_every': 48,
    'outer.momentum': dice.pick(0.0, 0.5),  # The default is unstable here.
    'sync.period': dice.pick(4, 8, 8),
    'sync.fragments': dice.pick(1, 1, 1, 2, 2, 4),
  }
  settings |= dice.some(
    0.2,
    {
      'sync.adopt': ('overwrite', 'blend', 'rebase'),
      'sync.merge': ('mean', 'rda', 'rda_whole', 'isotropic'),
      'sync.upload': (*CODECS, 'int2', 'topk'),
      'sync.download': CODECS,
      'outer.lr': (0.4, 0.7),
      'outer.rule': ('nesterov', 'sgd', 'delayed_nesterov', 'heloco'),
    },
  )
  if 'sync.upload' in settings and dice.maybe(0.4):
    settings['sync.error_feedback'] = True
  return settings


def _optimizer(dice, names=('adamw', 'adamw', 'muon', SGD, SGD, SGD)):
  name = dice.choice(names)
  settings = {
    'inner.optimizer': name,
    'inner.warmup_steps': dice.pick(2, 12, 48),
  }
  if name == SGD:
    return settings | {'inner.lr': 0.1}
  settings |= {'inner.lr': 0.05, 'inner.clip': dice.pick(1.0, 1.0, 0.0)}
  settings['inner.schedule'] = dice.pick('cosine', 'constant', 'wsd', 'wsd')
  if settings['inner.schedule'] == 'wsd' and dice.maybe(0.6):
    settings |= {'inner.decay_fraction': 0.8, 'inner.min_lr_ratio': 0.0}
  return settings


def _sites(dice, settings):
  """Lets the last island differ in speed, batch size or data."""
  own = dice.some(
    0.15,
    {'launch.speed': (0.9, 0.3), 'data.batch': (4,), 'data.path': ('noisy',)},
  )
  last = settings['islands'] - 1
  text = ','.join(f'{last}.{name}={x}' for name, x in own.items())
  return {'launch.unequal': text} if own else {}


def _fault(dice, at, islands):
  fault = {
    'at': float(at),
    'target': dice.randrange(islands),
    'lasts': dice.pick(5.0, 20.0),
  }
  return fault | dice.pick(
    *2 * [{'kind': 'crash_island', 'how': 'never', 'target': 1}],
    *2 * [{'kind': 'crash_syncer', 'target': -1, 'lasts': 5.0}],
    {'kind': 'crash_island', 'how': dice.pick('empty', 'checkpoint')},
    {'kind': 'join_late', 'at': 0.0, 'lasts': float(at)},
    {'kind': 'straggler', 'count': 3},
    {'kind': dice.pick('partition', 'pause', 'leave')},
  )


def _troubles(dice, islands):
  """Returns faults and a corrupt batch.

  Two troubles interact if the second one comes while the run recovers from the
  first, or if the first has left something wrong that shows much later.
  """
  at = dice.pick(dice.randrange(6, 20), dice.randrange(6, 72))
  faults = []
  for _ in range(dice.pick(0, 1, 1, 1, 2, 2)):
    faults.append(_fault(dice, at, islands))
    soon, late = at + dice.randrange(14), dice.randrange(64, STEPS)
    at = min(STEPS - 2, dice.pick(soon, max(soon, late)))
  corrupt = {
    'shard': dice.pick(0, dice.randrange(islands)),
    'step': at if faults else dice.randrange(STEPS),
    'field': dice.pick('x', 'y', 'y'),
    'factor': dice.pick('1e4', '1e4', '1e4', 'nan'),
  }
  return faults, corrupt if dice.maybe(0.5) else None


def _second_stage(dice, first, changes, entry):
  """Returns a resume, a branch or a fine-tuning of the first stage."""
  settings = first['file']
  steps, milestone = settings['steps'], settings['checkpoint.keep_every']
  ways = {
    'resume': {'steps': steps * 3 // 2},
    'init_from': {'init_from': 'first'},
    'branch': {'branch_from': f'first@{milestone}'},
    'longer branch': {'branch_from': 'first', 'steps': 2 * steps},
  }
  runtime = first['runtime']
  how = dice.pick('resume', 'resume', 'init_from', *ways, 'branch')
  if how == 'resume' and runtime == 'virtual':  # Only threads can extend it.
    is_reproducible = settings['preset'] in LOCK_STEP and not first['faults']
    if is_reproducible and 'launch.unequal' not in settings:
      runtime = 'threads'
    else:
      how = 'init_from'
  kept = first['flags'] if how == 'resume' else {}
  change = dice.choice(changes)
  by_flag = dice.maybe(0.5) and entry == 'command'
  return {
    'how': how,
    'runtime': runtime,
    'faults': [],
    'file': settings | ways[how] | ({} if by_flag else change),
    'flags': kept | (change if by_flag else {}),
  }


def _regression(seed):
  dice = _Dice('runtime', seed)
  runtime = dice.pick(*15 * ['virtual'], *4 * ['one_program'], 'threads')
  entry = dice.pick('python', 'python', 'command')
  settings = _method(_Dice('method', seed), runtime)
  settings |= _optimizer(_Dice('optimizer', seed))
  has_islands = settings['preset'] != 'data_parallel'
  if runtime == 'virtual' and has_islands:
    settings |= _sites(_Dice('sites', seed), settings)
  faults, corrupt = _troubles(
    _Dice('troubles', seed), settings['islands'] if has_islands else 1
  )
  dice = _Dice('task', seed)
  task_args = {
    'norm': dice.pick(*tasks.MOMENTA, 'learned') if dice.maybe(0.5) else '',
    'corrupt': corrupt,
    'declared': corrupt is None and dice.maybe(0.5),
  }
  settings |= _QUIET | {
    'task': 'tests.generated.tasks:regression',
    'task_args': task_args,
    'steps': STEPS,
    'data.batch': 16,
    'checkpoint.every_s': 20.0,
  }
  first = {
    'how': 'start',
    'runtime': runtime,
    'faults': faults if runtime == 'virtual' and has_islands else [],
    'file': settings,
    'flags': {},
  }
  stages = [first]
  dice = _Dice('second stage', seed)
  if dice.maybe(0.25):
    changes = [
      {},
      {'islands': 4},
      {'sync.period': 16},
      {'sync.upload': 'int8'},
      {'inner.lr': settings['inner.lr'] / 2},
      {'seed': 1},
    ]
    stages.append(_second_stage(dice, first, changes, entry))
  program = {'config': '', 'entry': entry, 'stages': stages}
  is_unusual = not corrupt and _Dice('is unusual', seed).maybe(0.6)
  return _made_unusual(seed, program) if is_unusual else program


def _unusual_task(dice):
  inputs = dice.pick('gaussian', 'sparse', 'sparse', 'heavy tail', 'rare class')
  needs_norm = inputs in ('sparse', 'heavy tail')
  change = dice.pick('', 'frozen', *2 * ['unfreezing', 'loss', 'learning rate'])
  optimizer = dice.pick('', 'adamw', 'adamw', 'sgd', 'momentum')
  if change == 'learning rate':
    optimizer = optimizer or 'adamw'
  # Only an optimizer that normalizes can train on a far larger loss.
  may_fall = change == 'loss' and optimizer in ('', 'adamw')
  return {
    'inputs': inputs,
    'rate': dice.pick(0.002, 0.01, 0.03),
    'amount': dice.pick(30.0, 1000.0),
    'momentum': dice.pick(0.9, 0.99) if needs_norm or dice.maybe(0.3) else 0.0,
    'change': change,
    'factor': dice.pick(1e-2, 1e-3, 1e-6, 1e3 if may_fall else 1e-5),
    'at': dice.pick('resume', 40, 56),
    'optimizer': optimizer,
    'seed': dice.randrange(1000),
  }


def _made_unusual(seed, program):
  """Gives a program on healthy data the task of `unusual`, and perhaps a resume."""
  dice = _Dice('unusual', seed)
  args = _unusual_task(dice)
  first = program['stages'][0]
  if args['at'] == 'resume' or dice.maybe(0.8):  # The islands are equal.
    first['faults'] = []
    first['file']['islands'] = min(4, first['file']['islands'])
    first['file'].pop('launch.unequal', None)
  settings = {
    k: x for k, x in first['file'].items() if not k.startswith('inner.')
  }
  settings |= {'task': 'tests.generated.unusual:task', 'task_args': args}
  if not args['optimizer']:
    settings |= _optimizer(dice, names=('adamw', 'muon'))
  steps = 2 * unusual.FIRST_STEPS
  if args['at'] != 'resume':
    return program | {'stages': [first | {'file': settings | {'steps': steps}}]}
  settings['steps'] = unusual.FIRST_STEPS
  runtime = first['runtime'].replace('virtual', 'threads')
  if runtime == 'threads':
    if program['entry'] == 'command':  # It cannot extend a virtual run.
      first['runtime'] = runtime
    settings['islands'] = 2
    if settings['preset'] != 'data_parallel' and dice.maybe(0.5):
      settings['preset'] = 'decoupled_diloco'
  second = first | {
    'how': 'resume',
    'runtime': runtime,
    'file': settings | {'steps': steps},
  }
  first |= {'file': settings, 'by_release': dice.maybe(0.3)}
  return program | {'stages': [first, second]}


def _language_model(seed):
  """Shrinks a shipped config, and trains it in two stages from the command line."""
  dice = _Dice('language model', seed)
  config = dice.pick('tiny', 'pretrain_tiny', 'lm_1b', 'pretrain_1b')
  settings = _QUIET | {
    'preset': dice.pick('decoupled_diloco', 'diloco'),
    'islands': 2,
    'steps': 16,
    'model.vocab': 256,
    'model.width': 16,
    'model.depth': 1,
    'model.heads': 2,
    'data.path': dice.pick('text.txt', 'text.txt', 'tokens.bin'),
    'data.sequence': 16,
    'data.batch': 4,
    'inner.accumulate': 1,
    'inner.bf16': False,
    'inner.warmup_steps': 2,
    'sync.period': 4,
    'sync.fragments': 1,
    'sync.upload': 'f32',
    'sync.download': 'f32',
    'mesh.topology': '',
    'mesh.fsdp': 1,
    'checkpoint.keep_every': 8,
    'metrics.final_eval_tokens': 256,
  }
  changes = [
    {},
    {},
    {'model.rope_theta': 5e5},
    {'model.rope_factor': 4.0},
    {'data.sequence': 32},
    {'model.width': 32},
  ]
  first = {
    'how': 'start',
    'runtime': dice.pick('virtual', 'one_program'),
    'faults': [],
    'file': settings,
    'flags': dice.pick({}, {'model.rope_theta': 1e3}, {'model.norm_eps': 1e-5}),
  }
  second = _second_stage(dice, first, changes, 'command')
  return {'config': config, 'entry': 'command', 'stages': [first, second]}


def _own_method(seed, settings):
  dice = _Dice('own method', seed)
  new = dice.some(0.25, {'metrics.callback': ('Vandal',)})
  can_have_rule = (
    settings['preset'] != 'data_parallel'
    and 'sync.error_feedback' not in settings
  )
  if can_have_rule and dice.maybe(0.25):
    is_blend = settings.get('sync.adopt', settings['preset']) in (
      'blend',
      'streaming_diloco',
    )
    has_state = dice.maybe(0.5) and not is_blend
    new['sync.island_rule'] = (
      'error_feedback' if has_state else 'copy_of_built_in'
    )
  return {k: f'tests.own_methods.parts:{x}' for k, x in new.items()}


def _precision(seed, settings):
  if 'model.width' in settings:  # Only the language models have a transformer.
    return {'inner.fp8': True} if _Dice('fp8', seed).maybe(0.5) else {}
  can_change = settings.get('inner.optimizer') == 'muon'
  is_drawn = can_change and _Dice('precision', seed).maybe(0.5)
  return {'inner.muon_bf16': True} if is_drawn else {}


def draw(seed):
  is_language_model = _Dice('kind', seed).maybe(0.07)
  program = (_language_model if is_language_model else _regression)(seed)
  first = program['stages'][0]['file']
  if first.get('task', '').endswith(':regression') and _Dice(
    'half', seed
  ).maybe(0.08):
    for stage in program['stages']:
      stage['file']['task_args'] = stage['file']['task_args'] | {'half': True}
  return program | {'new': _own_method(seed, first) | _precision(seed, first)}


def with_data(program, data_seed):
  """Returns a copy of a program with other data, or with its own for None."""
  program = copy.deepcopy(program)
  for stage in program['stages'] if data_seed is not None else ():
    # The seed of a language model orders its fixed corpus.
    stage['file'].get('task_args', stage['file'])['seed'] = data_seed
  return program


def with_token_budget(program, tokens):
  """Returns the first stage of a program, which tokens end long before its steps."""
  stage = copy.deepcopy(program['stages'][0])
  stage['file']['steps'] *= 20
  stage['file']['sync.token_budget'] = tokens
  return program | {'stages': [stage]}


def settings_of(stage):
  return stage['file'] | stage['flags']


def uses_real_time(program):
  return any(x['runtime'] == 'threads' for x in program['stages'])


def is_reproducible(stage):
  """Returns whether a stage's result is independent of real time."""
  is_lock_step = settings_of(stage)['preset'] in LOCK_STEP
  return stage['runtime'] != 'threads' or is_lock_step


def digest(program):
  """Identifies the program to which a recorded result belongs."""
  text = json.dumps(program, sort_keys=True)
  return hashlib.sha256(text.encode()).hexdigest()[:8]
