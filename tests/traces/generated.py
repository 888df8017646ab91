"""Random traces, and a count of their machines that uses no code of the package."""

import itertools
import random


def events(seed, machines=8, seconds=120):
  """Returns (time, 'add' or 'remove', name). One machine stays at the end."""
  dice = random.Random(seed)
  found = [(seconds, 'add', 'last')]
  for k in range(machines):
    times = sorted(dice.sample(range(0, seconds, 5), dice.choice((2, 4))))
    kinds = itertools.cycle(('add', 'remove'))
    found += [(at, next(kinds), f'm{k}') for at in times]
  start = min(found)[0]
  return sorted((at - start, *rest) for at, *rest in found)


def size(events, time):
  return sum(1 if kind == 'add' else -1 for at, kind, _ in events if at <= time)


def write(folder, rows, header='seconds,event,machine'):
  lines = [header, *(','.join(map(str, x)) for x in rows)]
  path = folder / 'trace.csv'
  path.write_text('\n'.join(lines) + '\n')
  return str(path)
