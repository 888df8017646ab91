"""The launchers read a setting as the command line does."""

from absl import flags
import pytest

from diloco_jax import errors
from diloco_jax.cli import parser
from diloco_jax.planner import sizing

CONFIG = """
from diloco_jax.config.builtin import tiny

def get_config():
  config = tiny.get_config()
  config.task = 'module:factory'
  config.task_args = {'sizes': (1, 2)}
  return config
"""


@pytest.mark.parametrize(
  ('path', 'text', 'wanted'),
  [
    ('steps', '0x10', 16),
    ('steps', '010', 10),
    ('steps', '1.5', None),
    ('inner.bf16', 'T', True),
    ('inner.bf16', '0', False),
    ('inner.bf16', 'yes', None),
    ('task_args.sizes', '[3]', (3,)),
    ('task_args.sizes', '3', None),
  ],
)
def test_both_read_the_same(path, text, wanted, tmp_path):
  file, word = tmp_path / 'own.py', f'--config.{path}={text}'
  file.write_text(CONFIG)

  def by_command_line():
    values = flags.FlagValues()
    parser.parse(['', 'plan', f'--config={file}', word], values)
    return values.config

  for load in (by_command_line, lambda: sizing.load(str(file), [word])):
    if wanted is None:
      with pytest.raises(errors.UserError, match=path):
        load()
    else:
      assert load()[path] == wanted
