"""Two sites teach SmolLM2-135M-Instruct two tasks, with the command line.

  python -m experiments.studies.sites.chat --workdir=runs/sites_chat

It needs the extras `hf` and `reference`, and writes chat.json.
"""

import argparse
import contextlib
import itertools
import json
import pathlib
import random
import socket
import subprocess
import time

from experiments.studies.chat import orders
from experiments.studies.chat import run as chat

CONVERSATIONS = {'orders': 150, 'rooms': 30}
SYNCER = 'syncer --config=sites --workdir=run --advertise={address}'
INVITE = 'invite --workdir=run --name={name} --out={name}.invite'
ISLAND = 'island --invite={name}.invite --workdir=island --config.data.path=train.jsonl'


def _write_data(folder: pathlib.Path) -> None:
  """Writes the orders, and the easier task of copying a room number."""
  orders.write(folder / 'orders')
  path = folder / 'orders' / 'train.jsonl'
  path.write_text(
    ''.join(path.read_text().splitlines(True)[: CONVERSATIONS['orders']])
  )
  guests = list(itertools.product(orders.NAMES, range(100, 1000)))
  pairs = [
    (f'{name} is staying in room {room}. Which key?', f'key #{room}')
    for name, room in random.Random(0).sample(
      guests, 2 * CONVERSATIONS['rooms'] + 100
    )
  ]
  test = [{'prompt': x, 'completion': y} for x, y in pairs[:100]]
  roles = ('user', 'assistant') * 2
  train = [
    {
      'messages': [
        {'role': r, 'content': x} for r, x in zip(roles, one + two, strict=True)
      ]
    }
    for one, two in zip(pairs[100::2], pairs[101::2], strict=True)
  ]
  (folder / 'rooms').mkdir()
  for name, rows in ('train', train), ('test', test):
    (folder / 'rooms' / f'{name}.jsonl').write_text(
      ''.join(json.dumps(x) + '\n' for x in rows)
    )


def _train(folder: pathlib.Path) -> None:
  """Runs a syncer on loopback, and an invited island for each site."""
  with socket.create_server(('127.0.0.1', 0)) as free:
    address = f'127.0.0.1:{free.getsockname()[1]}'
  with contextlib.ExitStack() as stack:

    def start(command: str, where: pathlib.Path) -> subprocess.Popen[bytes]:
      log = stack.enter_context((where / f'{command.split()[0]}.log').open('w'))
      made = subprocess.Popen(
        [*chat.CLI, *command.split()], cwd=where, stdout=log, stderr=log
      )
      stack.callback(made.kill)
      return made

    running = [start(SYNCER.format(address=address), folder)]
    while 'syncer started' not in (folder / 'syncer.log').read_text():
      assert running[0].poll() is None
      time.sleep(1)
    for name in CONVERSATIONS:
      assert start(INVITE.format(name=name), folder).wait() == 0
      (folder / f'{name}.invite').rename(folder / name / f'{name}.invite')
      running.append(start(ISLAND.format(name=name), folder / name))
    assert not any(x.wait() for x in reversed(running))
    assert (
      start('export --workdir=run --out=adapter --adapter', folder).wait() == 0
    )


def main() -> None:
  import peft
  import torch

  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--workdir', type=pathlib.Path, required=True)
  folder = parser.parse_args().workdir.absolute()
  if not folder.exists():
    _write_data(folder)
    _train(folder)
  model = peft.AutoPeftModelForCausalLM.from_pretrained(
    folder / 'adapter', dtype=torch.float32
  )
  summary = json.loads((folder / 'run' / 'summary.json').read_text())
  found = {
    k: summary[k] for k in ('status', 'sites', 'contributions', 'site_warnings')
  }
  for name in CONVERSATIONS:
    lines = (folder / name / 'test.jsonl').read_text().splitlines()
    rows = [json.loads(x) for x in lines]
    found[name] = chat.score(model, folder / 'adapter', rows)
    history = [
      {'role': 'user', 'content': rows[0]['prompt']},
      {'role': 'assistant', 'content': rows[0]['completion']},
    ]
    found[f'{name}_second_turn'] = chat.score(
      model, folder / 'adapter', rows[1:], history
    )
  pathlib.Path(__file__).with_suffix('.json').write_text(
    json.dumps(found, indent=1) + '\n'
  )


if __name__ == '__main__':
  main()
