# %% 2
MODEL = 'hf:HuggingFaceTB/SmolLM2-135M-Instruct'  # or a model folder
STEPS = 48  # per island
# %% 3
import itertools
import json
import pathlib
import random

ITEMS = ('lamps', 'chairs', 'kettles', 'ropes', 'boots', 'drums', 'maps')
DEPOTS = {'Oslo': 'north', 'Lima': 'west', 'Cairo': 'east', 'Perth': 'south'}
PHRASES = (
  'The shop in {city} wants {count} {item}.',
  'Send {count} {item} to {city}.',
  '{city} has ordered {count} {item}.',
)

rng = random.Random(0)
orders = list(itertools.product(ITEMS, DEPOTS, range(2, 100)))
pairs = [
  (
    rng.choice(PHRASES).format(item=item, city=city, count=count),
    f'{DEPOTS[city]}; {item} x{count}',
  )
  for item, city, count in rng.sample(orders, 1860)
]
held_out, training = pairs[:60], pairs[60:]


def write(name, pairs):
  """Writes conversations of three orders each."""
  messages = [
    {'role': role, 'content': text}
    for pair in pairs
    for role, text in zip(('user', 'assistant'), pair)
  ]
  with open(name, 'w') as file:
    for k in range(0, len(messages), 6):
      print(json.dumps({'messages': messages[k : k + 6]}), file=file)


write('orders_train.jsonl', training)
write('orders_test.jsonl', held_out)
# %% 4
import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config.builtin import smollm2_135m_chat

config = smollm2_135m_chat.get_config()
config.init_from, config.steps = MODEL, STEPS
config.data.path = 'orders_train.jsonl'
config.data.eval_path = 'orders_test.jsonl'
config.metrics.tensorboard = False
run = config_lib.resolve(config)
print(*diloco_jax.show_examples(run, 1))
# %% 5
task = diloco_jax.make_task(run)
result = diloco_jax.run(task, run, runtime='virtual', workdir='runs/chat')
for key in ('merges', 'eval_loss', 'tokens_trained', 'bytes_up', 'bytes_down'):
  print(f'{key:16} {result.summary[key]}')
# %% 6
import matplotlib.pyplot as plt

figure, axes = plt.subplots(figsize=(8, 3.4), layout='constrained')
for name, rows in sorted(result.history.items()):
  if name.startswith('island'):
    points = [(x['step'], x['loss']) for x in rows if x.get('loss') is not None]
    axes.plot(*zip(*points), '.-', label=name.replace('_', ' '))
axes.plot(STEPS, result.summary['eval_loss'], 'k*', markersize=12,
          label='held-out loss of the global model')
axes.set(xlabel='step', ylabel='loss (nats per supervised token)', yscale='log')
axes.legend()
plt.show()
# %% 7
questions, expected = zip(*held_out[:3])
answers = diloco_jax.chat('runs/chat', questions, tokens=16, temperature=0, seed=0)
for question, answer, wanted in zip(questions, answers, expected):
  print(f'{question}\n  answer:   {answer}\n  expected: {wanted}')
# %% 8
model, adapter = pathlib.Path('my_model'), pathlib.Path('my_adapter')
diloco_jax.export('runs/chat', model, 'bfloat16')
diloco_jax.export('runs/chat', adapter, adapter=True)
for path in sorted([*model.iterdir(), *adapter.iterdir()]):
  print(f'{path.stat().st_size / 1e6:8.2f} MB  {path}')
