"""Prints the test files of a checkout that import only documented names."""

import ast
import json
import pathlib
import sys

HERE = pathlib.Path(__file__).parent


def imported(path):
  for node in ast.walk(ast.parse(path.read_text('utf-8'))):
    if isinstance(node, ast.Import):
      yield from (x.name for x in node.names)
    elif isinstance(node, ast.ImportFrom):
      yield from (f'{node.module}.{x.name}' for x in node.names)


def main(checkout):
  public = {'diloco_jax.main'}
  for listing in HERE.glob('*/api.json'):
    for key in json.loads(listing.read_text('utf-8')):
      module, _, name = key.partition(':')
      module = f'diloco_jax.{module}'.rstrip('.')
      public |= {module, f'{module}.{name}'}
  for path in sorted(checkout.glob('tests/*/**/*_test.py')):
    own = {x for x in imported(path) if x.startswith('diloco_jax')}
    if own and own <= public and 'compatibility' not in path.parts:
      sys.stdout.write(f'{path.relative_to(checkout)}\n')


if __name__ == '__main__':
  main(pathlib.Path(sys.argv[1]))
