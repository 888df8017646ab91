"""Tunes islands and idealized data parallelism for a deadline, on four links.

  python -m experiments.studies.links.run --g4dn=PATH --workdir=DIR [ARM ...]
  python -m experiments.studies.links.run --g4dn=PATH --workdir=DIR --method=mine:make

A link is named by the steps that one upload of the 4-bit model takes. The same command
continues its searches, and skips the arms that results.jsonl has on every link.
"""

import argparse
from collections.abc import Sequence
import csv
import functools
import multiprocessing
import pathlib
import shutil
import sys

import diloco_jax
from diloco_jax.errors import UserError
from diloco_jax.sweeps import running
from experiments import results
from experiments.studies.links import arms
from experiments.studies.links import report
from experiments.studies.links import setting
from experiments.studies.links.setting import Settings
from experiments.studies.traces import run as traces

# The baselines search three values, and the islands two.
BASELINE_TRIALS, TRIALS, SEEDS = 56, 16, (1, 2, 3)
ARMS = 'parallel_muon', 'islands_muon', 'parallel_adamw', 'islands_adamw'
_BASELINES = 'parallel_muon', 'parallel_adamw'
_TRACE = 'trace.csv'
_KEPT = 'eval_loss', 'wall_s', 'tokens_trained', 'tokens_merged', 'bytes_up'
# A budget is accepted if its run ends after this.
_EARLIEST = 0.98 * setting.DEADLINE
_FIRST_BUDGETS = {1: 970_000, 4: 920_000, 16: 770_000, 64: 450_000}
_ATTEMPTS = 8
_JOBS = 2  # They change no result.
_OTHER_RUNS = 10  # They find a budget, confirm a winner and report it.


def _method(arm: str) -> str:
  return f'{arms.__name__}:{arm}' if arm in ARMS else arm


def _folder(arm: str) -> str:
  return arm.replace(':', '.')


def _with_budget(
  method: str, settings: Settings, budget: int, folder: pathlib.Path
) -> Settings:
  """Adjusts a token budget until its run ends just before the deadline."""
  in_time = []
  for _ in range(_ATTEMPTS):
    arm = settings | {'method': method, 'sync.token_budget': budget}
    (row,) = diloco_jax.sweep(
      setting.get_config(), folder, arms={'budget': arm}, baseline=False
    )
    if row['status'] != 'ok':
      raise RuntimeError(f'{method} fails with its defaults: {row["error"]}')
    if row['wall_s'] <= setting.DEADLINE:
      in_time.append(budget)
      if row['wall_s'] >= _EARLIEST:
        break
    budget = round(budget * (setting.DEADLINE + _EARLIEST) / 2 / row['wall_s'])
  if not in_time:
    raise RuntimeError(f'no budget lets {method} end by the deadline')
  return settings | {'sync.token_budget': max(in_time)}


def _scenario(arm: str, link: int, workdir: pathlib.Path) -> Settings:
  if arm in _BASELINES:
    return setting.idealized(link)
  folder = workdir / f'{_folder(arm)}_budgets'
  settings = setting.on_link(link, workdir / _TRACE)
  return _with_budget(_method(arm), settings, _FIRST_BUDGETS[link], folder)


def _keep(
  store: pathlib.Path,
  arm: str,
  link: int,
  run: results.Row,
  winner: results.Row,
) -> None:
  key = {
    'arm': arm,
    'link': link,
    'seed': int(run['seed']),
    'text': results.text(),
  }
  numbers = {k: float(run[k] or 0) for k in _KEPT}
  search = {k: winner[k] for k in ('best', 'bracketed', 'trials')}
  results.keep(store, key | numbers | search, [*key])


def measure(
  arm: str, links: Sequence[int], workdir: pathlib.Path, store: pathlib.Path
) -> None:
  """Tunes one arm on one link after another, and stores the winners' runs."""
  scenarios, folder = {}, workdir / _folder(arm)
  for link in links:
    scenarios[str(link)] = _scenario(arm, link, workdir)
    *_, winner = diloco_jax.tune(
      setting.get_config(),
      folder,
      arms={arm: {'method': _method(arm)}},
      scenarios=scenarios,
      trials=BASELINE_TRIALS if arm in _BASELINES else TRIALS,
      seeds=SEEDS,
      jobs=_JOBS,
    )
    if winner['status'] != 'ok':
      raise RuntimeError(f'{arm} has no result: {winner["error"]}')
    with (folder / 'results.csv').open(encoding='utf-8-sig') as file:
      for run in csv.DictReader(file):
        if run['scenario'] == str(link):
          _keep(store, arm, link, run, winner)


def repeat(
  winner: results.Row, workdir: pathlib.Path, store: pathlib.Path
) -> None:
  """Trains a stored winner on this machine's corpus, without a search."""
  arm, link = winner['arm'], winner['link']
  settings = _scenario(arm, link, workdir) | winner['best']
  for run in diloco_jax.sweep(
    setting.get_config(),
    workdir / f'{arm}_{link}_repeated',
    arms={arm: settings | {'method': _method(arm)}},
    seeds=SEEDS,
    baseline=False,
  ):
    _keep(store, arm, link, run, winner)


def _repeat_apart(
  winners: Sequence[results.Row], workdir: pathlib.Path
) -> None:
  running.start_job({})
  for winner in winners:
    repeat(winner, workdir, workdir)


def enter(method: str, links: Sequence[int], workdir: pathlib.Path) -> None:
  """Tunes the user's method, and draws it beside the stored results."""
  stored = report.stored()
  # Losses on two corpora do not compare.
  foreign = [
    x
    for x in stored
    if x['text'] != results.text()
    and x['link'] in links
    and x['seed'] == SEEDS[0]
  ]
  runs = len(links) * (TRIALS + _OTHER_RUNS)
  print(
    f'This takes about {runs} runs, or {runs // 2} to {2 * runs} minutes on two'
    ' cores, depending on the processor and the link.',
    flush=True,
  )
  if foreign:
    print(
      'The stored winners train again meanwhile, because your Python has another'
      ' corpus.',
      flush=True,
    )
  # A search trains one trial at a time, which leaves a core for the repeats.
  repeats = multiprocessing.get_context('spawn').Process(
    target=_repeat_apart, args=(foreign, workdir), daemon=True
  )
  repeats.start()
  measure(method, links, workdir, workdir)
  repeats.join()
  if repeats.exitcode:
    sys.exit(
      'The stored winners did not finish. Repeat the command to continue.'
    )
  rows = [x for x in stored if x['text'] == results.text()]
  found = report.by_arm([*rows, *results.read(workdir)])
  print(*report.lines(found), sep='\n')
  report.draw(found, workdir / report.FIGURE)
  print(f'wrote {workdir / report.FIGURE}')


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument(
    '--g4dn', required=True, type=functools.partial(traces.checked_path, 'g4dn')
  )
  parser.add_argument('--workdir', required=True, type=pathlib.Path)
  parser.add_argument(
    '--method', help='MODULE:FUNCTION, which is tuned instead'
  )
  parser.add_argument(
    '--links', type=int, nargs='+', default=setting.LINKS, choices=setting.LINKS
  )
  parser.add_argument(
    '--repeat',
    action='store_true',
    help='train the stored winners again, without a search',
  )
  parser.add_argument('arms', nargs='*', default=ARMS, help=', '.join(ARMS))
  args = parser.parse_args()
  if unknown := [x for x in args.arms if x not in ARMS]:
    parser.error(f'{unknown[0]} is not one of {", ".join(ARMS)}')
  workdir = args.workdir.absolute()
  workdir.mkdir(parents=True, exist_ok=True)
  # The path is a setting, so the runs depend on it.
  shutil.copyfile(args.g4dn, workdir / _TRACE)
  links = sorted(set(args.links))
  if args.method:
    enter(args.method, links, workdir)
    return
  if args.repeat:
    winners = [
      x
      for x in report.stored()
      if x['arm'] in args.arms and x['link'] in links and x['seed'] == SEEDS[0]
    ]
    if not winners:
      parser.error('no winners are stored; omit --repeat to search for them')
    for winner in winners:
      repeat(winner, workdir, setting.HERE)
    return
  own = [x for x in report.stored() if x['text'] == results.text()]
  stored = report.by_arm(own)
  for arm in args.arms:
    if any(x not in stored.get(arm, {}) for x in links):
      measure(arm, links, workdir, setting.HERE)


if __name__ == '__main__':
  try:
    main()
  except UserError as error:
    print(error, file=sys.stderr)
    sys.exit(2)
