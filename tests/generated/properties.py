"""What must hold for every generated program, in any release.

Each property takes a program and the results of its stages, and yields a sentence
for each violation. `losses.excess` judges every comparison of two losses.
"""

import contextlib
import copy
import functools
import itertools
import json
import pathlib
import pkgutil
import random
import re
import signal
import tempfile
from unittest import mock

from tests import releases
from tests.generated import losses
from tests.generated import programs
from tests.generated import running
from tests.generated import tasks

FIRST_UPDATES = 8  # Of a fragment. The guard cannot judge these.


def _finished(program, results):
  stages = zip(program['stages'], results, strict=False)
  return [(stage, x) for stage, x in stages if x['status'] == 'ok']


def _task_args(program):
  return program['stages'][0]['file'].get('task_args', {})


def _corrupt(program):
  return _task_args(program).get('corrupt')


def _is_guarded(stage, corrupt):
  """Returns whether the guard has its references when the corrupt batch is read."""
  settings = programs.settings_of(stage)
  if stage['runtime'] == 'one_program' or settings['preset'] == 'data_parallel':
    return False
  # A fault or a slow site takes at most one island's updates away.
  troubles = len(stage['faults']) + ('launch.unequal' in settings)
  islands = max(1, settings['islands'] - troubles)
  periods = corrupt['step'] // settings['sync.period'] - 1
  return periods * islands >= FIRST_UPDATES


def _is_ruined(result):
  return (
    result['status'] != 'ok' or result['trained_loss'] > tasks.UNTRAINED_LOSS
  )


def changes_abruptly(program):
  change = _task_args(program).get('change')
  return change in ('unfreezing', 'loss', 'learning rate')


def _is_healthy_and_equal(program):
  first = program['stages'][0]
  is_equal = not first['faults'] and 'launch.unequal' not in first['file']
  return is_equal and not _corrupt(program) and not program['config']


def _varied(program, stage, data_seed=None, settings=(), task_args=()):
  """Returns a stage's result with other data, settings or arguments of the task."""
  stages = programs.with_data(program, data_seed)['stages'][: stage + 1]
  for x in stages:
    x['file'].update(settings)
    x['file'].get('task_args', {}).update(task_args)
  return running.run_once(program | {'stages': stages})[-1]


def _beyond(bound, program, results):
  """Yields a sentence for each stage whose loaded model exceeds a bound on its loss.

  Args:
    bound: A function of a stage and its result. It returns None if it has no bound.
    program: The program.
    results: Those of its stages.
  """

  # A past regression may have shown on the program's own data alone.
  is_pinned = program in map(programs.draw, programs.REGRESSIONS)

  def measure(k, data_seed):
    is_own = data_seed is None or is_pinned
    x = results[k] if is_own else _varied(program, k, data_seed)
    most = bound(program['stages'][k], x) if x['status'] == 'ok' else None
    if most is None:
      return 1.0, 1.0
    return losses.of(x, 'loss'), most / losses.TOLERANCE

  for k in range(len(results)):
    if text := losses.excess(functools.partial(measure, k)):
      yield f'its loss is {text}'


def no_raw_exception_escapes(program, results):
  for x in results:
    is_printed = re.search(r'Traceback \(|failed: \w+Error\(', x['output'])
    if x['status'] == 'crashed' or (is_printed and x['status'] == 'ok'):
      yield x['output'][-2000:]


def the_loaded_model_is_as_good_as_the_trained_one(program, results):
  if _task_args(program).get('inputs', 'gaussian') != 'gaussian':
    return  # No running average reproduces a batch's own statistics of rare rows.

  def bound(stage, x):
    settings = programs.settings_of(stage)
    if program['config']:
      return x['trained_loss'] + 0.1
    if x['trained_loss'] > tasks.UNTRAINED_LOSS / 2:
      return None  # There is no trained model to lose.
    is_learned = settings['task_args'].get('norm') == 'learned'
    is_alone = settings['preset'] == 'data_parallel' or (
      settings['islands'] - len(stage['faults']) < 2
    )
    if is_learned and is_alone and _corrupt(program):
      return None  # No island has a healthy state.
    if settings['task_args'].get('norm') == 'debiased' and _corrupt(program):
      # A corrected average stays as an island has it, as in an ordinary loop.
      return max(2 * x['trained_loss'] + 0.05, x.get('own_loss', 0))
    return 2 * x['trained_loss'] + 0.05

  yield from _beyond(bound, program, results)


def the_model_state_is_as_good_as_an_islands_own(program, results):
  def bound(stage, x):
    if stage.get('by_release') and not releases.is_unpacked():
      return None  # None of today's code has trained or loaded this model.
    if _corrupt(program) or 'own_loss' not in x or _is_ruined(x):
      return None
    return 1.5 * max(x['own_loss'], x['trained_loss'])

  yield from _beyond(bound, program, results)


def the_guards_cost_nothing_on_healthy_data(program, results):
  is_refused = results[-1]['status'] == 'refused'
  is_alone = program['stages'][0]['file']['preset'] == 'data_parallel'
  if is_refused or is_alone or not _is_healthy_and_equal(program):
    return

  def measure(data_seed):
    last = len(results) - 1
    is_own = data_seed is None
    guarded = results[last] if is_own else _varied(program, last, data_seed)
    plain = _varied(program, last, data_seed, {'sync.guards': False})
    assert plain['status'] in ('ok', 'failed'), plain['output']
    return losses.of(guarded, 'trained_loss'), losses.of(plain, 'trained_loss')

  if text := losses.excess(measure):
    yield f'with and without the guards, its loss is {text}'


def one_corrupt_batch_does_not_ruin_a_guarded_run(program, results):
  corrupt = _corrupt(program)
  stage, x = program['stages'][0], results[0]
  if not corrupt or x['status'] == 'refused':
    return
  if corrupt['factor'] == 'nan' or _is_guarded(stage, corrupt):
    healthy = {'corrupt': None}  # Some settings diverge on any data.
    if _is_ruined(x) and not _is_ruined(_varied(program, 0, task_args=healthy)):
      yield f'its status is {x["status"]}, and its loss {x.get("trained_loss")}'


def no_healthy_island_is_rejected(program, results):
  if changes_abruptly(program):
    return  # The guard needs a repeat, whose cost another property bounds.
  corrupt = _corrupt(program)
  for k, (stage, x) in enumerate(_finished(program, results)):
    if corrupt and (k or not _is_guarded(stage, corrupt)):
      continue  # A corrupt global model makes every island's update large.
    if len(x['rejected']) > bool(corrupt):
      yield f'the islands {x["rejected"]} were rejected'


def _is_unstable(program, stage):
  """Returns whether the held-out loss, which the warning ignores, has doubled.

  Some drawn outer optimizers overshoot, and a warning is then right.
  """
  stages = copy.deepcopy(program['stages'][: stage + 1])
  stages[stage]['file']['metrics.eval_every_steps'] = 2
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    running.run(program | {'stages': stages})
    path = max(
      pathlib.Path().glob('*/metrics/evaluator.jsonl')
    )  # The last stage's.
    curve = [json.loads(x)['eval_loss'] for x in path.read_text().splitlines()]
  return any(x > 2 * min(curve[: k + 1]) + 0.02 for k, x in enumerate(curve))


def no_healthy_run_reports_a_spike(program, results):
  if _task_args(program).get('change') == 'loss':
    return  # The training loss does jump.
  for k, (_, x) in enumerate(_finished(program, results)):
    has_learned = (
      program['config'] or x['trained_loss'] < tasks.UNTRAINED_LOSS / 2
    )
    if x['rejected'] and changes_abruptly(program):
      continue  # A quarantine resets the optimizer, and the training loss does jump.
    spikes = re.findall('loss spike.*', x['output'])
    if spikes and has_learned and not _corrupt(program):
      if not _is_unstable(program, k):
        yield from spikes


def a_callback_sees_the_merges_and_the_final_model(program, results):
  for _, x in _finished(program, results):
    if (
      'metrics.callback' in running.new_settings(program)
      and not x['has_callback_metrics']
    ):
      yield 'the summary lacks its numbers'


def a_later_stage_keeps_the_model_or_says_so(program, results):
  finished = _finished(program, results)
  if len(finished) == 2:
    (_, parent), (stage, x) = finished
    for name, value in x['model'].items():
      path = f'model.{name}'
      is_named = re.search(f'warning: .*{path}', x['output'])
      # A release has no value for a setting that was added after it.
      if value != parent['model'].get(name, value) and not is_named:
        if path not in stage['flags']:
          yield f'{path} has changed from {parent["model"][name]} to {value}'


def a_crash_costs_data_parallelism_only_time(program, results):
  stage = program['stages'][0]
  settings = programs.settings_of(stage)
  if settings['preset'] != 'data_parallel' or results[0]['status'] != 'ok':
    return
  crashes = [
    {
      'at': x * settings['steps'],
      'kind': 'crash_island',
      'target': 1,
      'lasts': 3.0,
    }
    for x in (0.4, 0.95)
  ]
  found = []
  for faults in ([], crashes):
    varied = stage | {
      'runtime': 'virtual',
      'faults': faults,
      'by_release': False,
    }
    (result,) = running.run_apart(program | {'stages': [varied]})
    found.append([result.get(x) for x in ('status', 'tokens', 'trained_loss')])
  if found[0] != found[1]:
    yield f'crashes have changed {found[0]} to {found[1]}'


def a_method_of_the_gallery_can_replace_the_settings(program, results):
  """Every fourth healthy program runs again, on its own runtimes, with a method."""
  dice = random.Random(programs.digest(program))
  is_healthy = all(x['status'] == 'ok' for x in results) and not _corrupt(
    program
  )
  if dice.random() > 0.25 or not is_healthy or program['config']:
    return
  names = [
    'fedstale',
    'fednova',
    'decoupled_diloco',
    'parallel_elastic',
    'sparseloco',
    'decoupled_muloco',
    'parallel_elastic_muon',
    'fedavg',
    'fedadam',
  ]
  if all(x['runtime'] != 'one_program' for x in program['stages']):
    names += ['fedasync', 'fedbuff', 'delayed_nesterov', 'cgad']
  name, stages = dice.choice(names), copy.deepcopy(program['stages'])
  for x in stages:
    x['file']['method'] = name
    x.pop('by_release', None)
  last = running.run_apart(program | {'stages': stages})[-1]
  # A flag may name an option of an optimizer that the method replaces.
  if last['status'] != 'ok' and not (
    last['status'] == 'refused' and 'method' in last['output'].splitlines()[-1]
  ):
    yield f'{name}: {last["output"][-600:]}'


def _trace(sizes, *, has_names):
  """With names, the machines leave in the order in which they return."""
  if not has_names:
    return 'minutes,count\n' + ''.join(
      f'{k},{x}\n' for k, x in enumerate(sizes)
    )
  rows, names = ['minutes,event,machine'], list(range(max(sizes)))
  for minute, (before, size) in enumerate(itertools.pairwise([0, *sizes])):
    rows += [f'{minute},add,m{x}' for x in names[before:size]]
    leaving = max(0, before - size)
    rows += [f'{minute},remove,m{x}' for x in names[:leaving]]
    names = names[leaving:] + names[:leaving]
  return '\n'.join(rows)


def islands_may_differ_in_their_data(program, results):
  """Some programs run again with targets whose offsets cancel over the islands."""
  dice, args = (
    random.Random(f'skew/{programs.digest(program)}'),
    _task_args(program),
  )
  settings = program['stages'][0]['file']
  is_alone = settings['preset'] == 'data_parallel'
  is_suited = args.get('declared') is False and _is_healthy_and_equal(program)
  if dice.random() > (1 if is_alone else 0.5) or not is_suited:
    return
  if results[0]['status'] != 'ok' or settings['islands'] % 2:
    return

  def measure(data_seed):
    skewed = _varied(program, 0, data_seed, task_args={'skew': 0.7})
    plain = results[0] if data_seed is None else _varied(program, 0, data_seed)
    # A model of one island's data would have a loss that is higher by 0.49.
    most = 1.5 * losses.of(plain, 'trained_loss') + 0.25
    return losses.of(skewed, 'trained_loss'), most / losses.TOLERANCE

  found = _varied(program, 0, task_args={'skew': 0.7})
  if found.get('rejected') or 'hardware' in found['output']:
    yield found['output'][-600:]
  if (
    settings['preset'] != 'async_diloco'
  ):  # Its model leans to the last island.
    if text := losses.excess(measure):
      yield f'with different data, its loss is {text}'


def rows_may_refer_to_each_other_and_share_their_arrays(program, results):
  """Some programs run again on the same rows, which an awkward pipeline yields."""
  stage, x = program['stages'][0], results[0]
  is_suited = _task_args(program).get('declared') is False
  if not is_suited or _corrupt(program) or x['status'] != 'ok':
    return
  is_alone = stage['file']['preset'] == 'data_parallel'

  def measure(data_seed):
    awkward = _varied(program, 0, data_seed, task_args={'awkward': True})
    plain = x if data_seed is None else _varied(program, 0, data_seed)
    # The workers of data parallelism now normalize their rows separately.
    most = 1.1 * losses.of(plain, 'trained_loss') + 0.2 * is_alone
    return losses.of(awkward, 'trained_loss'), most / losses.TOLERANCE

  if text := losses.excess(measure):
    yield f'with an awkward pipeline, its loss is {text}'


def a_trace_can_replace_the_faults(program, results):
  """Some healthy programs run again on a pool that grows, empties and returns."""
  dice, first = random.Random(f'trace/{programs.digest(program)}'), results[0]
  is_healthy = all(x['status'] == 'ok' for x in results) and not _corrupt(
    program
  )
  if dice.random() > 0.2 or not is_healthy:
    return
  stages = copy.deepcopy(program['stages'])
  settings = stages[0]['file']
  if stages[-1]['how'] == 'resume' or stages[0]['runtime'] != 'virtual':
    stages = stages[:1]
  stages[0] |= {'faults': [], 'by_release': False}
  settings |= {'chaos': 'trace.csv', 'chaos_speedup': 600 / settings['steps']}
  sizes = [*dice.sample([0, 1, 2, 5], 4), settings['islands']]

  text = _trace(sizes, has_names=dice.random() < 0.5)

  def on_trace(data_seed):
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
      pathlib.Path('trace.csv').write_text(text)
      return running.run(
        programs.with_data(program | {'stages': stages}, data_seed)
      )

  def measure(data_seed):
    is_own = data_seed is None
    traced = (found if is_own else on_trace(data_seed))[0]
    plain = first if is_own else _varied(program, 0, data_seed)
    most = 1.5 * losses.of(plain, 'trained_loss') + 0.1
    return losses.of(traced, 'trained_loss'), most / losses.TOLERANCE

  found = on_trace(None)
  can_follow = (
    stages[0]['runtime'] == 'virtual' and settings['preset'] != 'data_parallel'
  )
  if found[-1]['status'] != ('ok' if can_follow else 'refused'):
    yield found[-1]['output'][-600:]
  elif can_follow and not changes_abruptly(program):
    if found[0]['rejected'] and not first['rejected']:
      yield f'the islands {found[0]["rejected"]} were rejected'
    if excess := losses.excess(measure):
      yield f'on the trace, its loss is {excess}'


def a_token_budget_can_replace_the_steps(program, results, share=0.25):
  """Some healthy programs run again until they have merged as many tokens."""
  dice = random.Random(f'budget/{programs.digest(program)}')
  stage, by_steps = program['stages'][0], results[0]
  is_suited = stage['runtime'] == 'virtual' and not stage.get('by_release')
  if dice.random() > share or not is_suited or by_steps['status'] != 'ok':
    return
  if by_steps['rejected'] or _corrupt(program):
    return
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    budgeted = programs.with_token_budget(program, by_steps['tokens'])
    (found,) = running.run(budgeted)
    paths = sorted(pathlib.Path().glob('*/metrics/island_*.jsonl'))
    logs = [[*map(json.loads, x.read_text().splitlines())] for x in paths]
  if found['status'] != 'ok':
    yield found['output'][-600:]
    return
  if found['tokens'] < by_steps['tokens']:
    yield f'it has merged {found["tokens"]} tokens of {by_steps["tokens"]}'
  rates = [
    [x['learning_rate'] for x in rows if x.get('learning_rate') is not None]
    for rows in logs
  ]
  decays = stage['file'].get('inner.schedule') == 'cosine'
  if decays and all(x[-1] > 0.5 * max(x) for x in rates if x) and any(rates):
    yield 'no learning rate has decayed with the budget'


def _interrupted_and_repeated(program, steps):
  """Returns the result of a program that Ctrl-C stopped after this many steps."""
  step = pkgutil.resolve_name(
    'diloco_jax.runtimes.virtual.islands:Training.step'
  )
  count = itertools.count(1)

  def interrupting(*arguments):
    if next(count) == steps:
      signal.raise_signal(signal.SIGINT)
    return step(*arguments)

  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    with (
      mock.patch(f'{step.__module__}.{step.__qualname__}', interrupting),
      contextlib.suppress(KeyboardInterrupt),
    ):
      # A shell's background job ignores SIGINT.
      before = signal.signal(signal.SIGINT, signal.default_int_handler)
      try:
        running.run(program)
      finally:
        signal.signal(signal.SIGINT, before)
    return running.run(program)[0]


def an_interrupted_virtual_run_resumes(program, results, share=0.25):
  """Some programs are interrupted at a drawn step, and are then started again."""
  dice = random.Random(f'interrupt/{programs.digest(program)}')
  stage, whole = program['stages'][0], results[0]
  is_today = not releases.is_unpacked() and not stage.get('by_release')
  if dice.random() > share or stage['runtime'] != 'virtual' or not is_today:
    return
  if whole['status'] != 'ok':
    return
  first = program | {'stages': [stage]}
  steps = dice.randrange(1, programs.settings_of(stage)['steps'] * 9 // 10)

  def measure(data_seed):
    if data_seed is None:
      pair = found, whole
    else:
      varied = programs.with_data(first, data_seed)
      pair = (
        _interrupted_and_repeated(varied, steps),
        _varied(program, 0, data_seed),
      )
    resumed, plain = (losses.of(x, 'trained_loss') for x in pair)
    return resumed, (1.5 * plain + 0.02) / losses.TOLERANCE

  found = _interrupted_and_repeated(first, steps)
  if found['status'] != 'ok':
    yield found['output'][-600:]
    return
  if abs(found['tokens'] - whole['tokens']) > 0.1 * whole['tokens']:
    yield f'it has merged {found["tokens"]} tokens, not {whole["tokens"]}'
  if found['rejected'] and not whole['rejected'] and not _corrupt(program):
    yield f'the islands {found["rejected"]} were rejected'
  if text := losses.excess(measure):
    yield f'after the resume, its loss is {text}'


def _without_the_rising_loss_warning(result):
  """A run can fail within one line of metrics, and one line causes no warning."""
  others = [x for x in result['warnings'] if 'training loss ended' not in x]
  return result | {'warnings': others}


def brief_logs_change_no_result(program, results, share=0.25):
  """Some reproducible programs run again with `metrics.brief`."""
  dice = random.Random(f'brief/{programs.digest(program)}')
  stages = program['stages']
  is_today = not releases.is_unpacked() and not stages[0].get('by_release')
  if dice.random() > share or not is_today or programs.uses_real_time(program):
    return
  new = running.new_settings(program) | {'metrics.brief': True}
  found = running.run_apart(program | {'new': new})
  for stage, full, brief in zip(stages, results, found, strict=False):
    if full['status'] == 'failed':
      full, brief = map(_without_the_rising_loss_warning, (full, brief))
    for name in 'status', 'tokens', 'loss', 'rejected', 'warnings':
      if brief.get(name) != full.get(name):
        yield f'{name} has changed from {full.get(name)} to {brief.get(name)}'
    if stage['runtime'] == 'virtual' and brief.get('train_s'):
      if abs(brief['train_s'] - full['train_s']) > 0.01 * full['train_s']:
        yield f'train_s is {brief["train_s"]}, not {full["train_s"]}'


def a_stored_run_is_recognized_until_its_loss_is_edited(program, results):
  for verdicts in (x['verdicts'] for x in results if 'verdicts' in x):
    if verdicts['same']:
      yield f'nothing was edited, but {verdicts["same"]} differ'
    if 'the loss' not in verdicts.get('edited', ['the loss']):
      yield f'after an edit of the loss, {verdicts["edited"]} differ'


PROPERTIES = (
  a_stored_run_is_recognized_until_its_loss_is_edited,
  brief_logs_change_no_result,
  islands_may_differ_in_their_data,
  rows_may_refer_to_each_other_and_share_their_arrays,
  an_interrupted_virtual_run_resumes,
  a_trace_can_replace_the_faults,
  a_token_budget_can_replace_the_steps,
  a_method_of_the_gallery_can_replace_the_settings,
  a_crash_costs_data_parallelism_only_time,
  no_raw_exception_escapes,
  the_loaded_model_is_as_good_as_the_trained_one,
  the_model_state_is_as_good_as_an_islands_own,
  the_guards_cost_nothing_on_healthy_data,
  one_corrupt_batch_does_not_ruin_a_guarded_run,
  no_healthy_island_is_rejected,
  no_healthy_run_reports_a_spike,
  a_callback_sees_the_merges_and_the_final_model,
  a_later_stage_keeps_the_model_or_says_so,
)


def violations(program, results):
  """Returns a sentence for each violated property, by the name of the property."""
  return {
    check.__name__: text
    for check in PROPERTIES
    for text in check(program, results)
  }


def violated_by(program):
  return violations(program, running.run_apart(program))
