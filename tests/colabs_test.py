"""Notebooks run from top to bottom, and are committed with their outputs."""

import csv
import pathlib
import re

from absl.testing import absltest
from absl.testing import parameterized
import nbclient
import nbformat
import pytest

from tests import docs_test
from tests.models.pretrained import tiny_models

FOLDER = pathlib.Path(__file__).parents[1] / 'colabs'
NOTEBOOKS = [(x.name,) for x in sorted(FOLDER.glob('*.ipynb'))]
# Their results do not depend on real time.
UNTIMED = ('bring_your_own_model.ipynb', 'decoupled_diloco_explained.ipynb')
# Nor do those of these, which have tests of their own that make them smaller.
CHAT, METHOD = 'fine_tune_a_chat_model.ipynb', 'write_a_method.ipynb'
TEMPLATE = (
  '{{ bos_token }}{% for x in messages %}{{ x.role[0] }}:{{ x.content }}'
  '{{ eos_token }}{% endfor %}{% if add_generation_prompt %}a:{% endif %}'
)
TIMEOUT_S = 900
# Jupyter's client warns of its own ways under "error".
pytestmark = pytest.mark.filterwarnings('default')


def read(name):
  return nbformat.read(FOLDER / name, as_version=4)


def execute(name, folder, **parameters):
  """Runs a notebook with other parameters, and returns what it printed."""
  notebook = read(name)
  for key, value in parameters.items():
    (cell,) = [
      x for x in notebook.cells if 'parameters' in x.metadata.get('tags', ())
    ]
    assert f'\n{key} = ' in f'\n{cell.source}', key
    cell.source += f'\n{key} = {value!r}'
  nbclient.NotebookClient(
    notebook,
    timeout=TIMEOUT_S,
    startup_timeout=TIMEOUT_S,
    resources={'metadata': {'path': str(folder)}},
  ).execute()
  outputs = [y for x in notebook.cells for y in x.get('outputs', ())]
  return ''.join(x.get('text', '') for x in outputs)


class ColabsTest(parameterized.TestCase):
  @parameterized.parameters(*NOTEBOOKS)
  def test_outputs_are_there(self, name):
    cells = [x for x in read(name).cells if x.cell_type == 'code']
    kinds = {y.output_type for x in cells for y in x.outputs}
    self.assertNotIn('error', kinds)
    self.assertIn('display_data', kinds)  # a picture
    self.assertTrue(all(x.execution_count for x in cells))

  @parameterized.parameters(*NOTEBOOKS)
  def test_links_resolve(self, name):
    cells = [x.source for x in read(name).cells if x.cell_type == 'markdown']
    links = docs_test.RELATIVE_LINK.findall('\n'.join(cells))
    self.assertNotEmpty(links)
    for path, anchor in links:
      self.assertTrue((FOLDER / path).exists(), path)
      if anchor:
        self.assertIn(anchor, docs_test.anchors(FOLDER / path))


@pytest.mark.slow
@pytest.mark.parametrize(
  'name',
  [
    pytest.param(
      x, marks=pytest.mark.untimed if x in UNTIMED else pytest.mark.extended
    )
    for (x,) in NOTEBOOKS
    if x not in (CHAT, METHOD)
  ],
)
def test_runs(name, monkeypatch, tmp_path):
  # Notebooks train for long enough to need XLA's optimizations.
  monkeypatch.delenv('JAX_DISABLE_MOST_OPTIMIZATIONS', raising=False)
  monkeypatch.delenv('XLA_FLAGS', raising=False)
  assert execute(name, tmp_path)


@pytest.mark.slow
@pytest.mark.untimed
def test_the_new_method_is_tuned_against_two_others(tmp_path):
  execute(METHOD, tmp_path, STEPS=48, TRIALS=1, SEEDS=[1])
  with (tmp_path / 'runs/paper/table.csv').open(encoding='utf-8-sig') as file:
    parallel, *asynchronous = rows = [*csv.DictReader(file)]
  assert len(rows) == 3 and all(float(x['mean']) < 3.5 for x in rows)
  for row in asynchronous:  # Only data parallelism waits for the straggler.
    assert float(row['wall_s']) < float(parallel['wall_s']) / 2


def test_no_notebook_imports_from_the_clone():
  for (name,) in NOTEBOOKS:
    code = '\n'.join(
      x.source for x in read(name).cells if x.cell_type == 'code'
    )
    assert not re.search(r'(import|from) (experiments|tests)\b', code), name


def test_every_installer_is_collapsed_in_colab_and_in_jupyter():
  for (name,) in NOTEBOOKS:
    metadata = read(name).cells[1].metadata
    assert metadata.cellView == 'form' and metadata.jupyter.source_hidden, name


@pytest.mark.slow
@pytest.mark.untimed
def test_the_chat_notebook_trains_samples_and_exports(tmp_path):
  base = tiny_models.write(tmp_path / 'base', max_position_embeddings=256)
  (base / 'chat_template.jinja').write_text(TEMPLATE)
  printed = execute(CHAT, tmp_path, MODEL=str(base), STEPS=8)
  assert len(re.findall(r'a:⟦\w+; \w+ x\d+<end>⟧', printed)) == 3
  assert printed.count('  answer: ') == 3
  before, after = map(tiny_models.read, (base, tmp_path / 'my_model'))
  changed = {x for x in before if (before[x] != after[x]).any()}
  assert changed == {x for x in before if '_proj' in x}
  assert (tmp_path / 'my_adapter/adapter_model.safetensors').exists()


if __name__ == '__main__':
  absltest.main()
