"""A stray quote does not silently join a table's rows."""

import csv
import dataclasses

import pytest

from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import inputs
from diloco_jax.data.text import token_cache
from diloco_jax.errors import UserError

STRAY = ['Early', '"Best buy', 'Heavy', 'It has 15"', 'Loud']
FILLER = [
  'An ordinary review of a screen'
] * 3000  # It is longer than the head.


def unquoted(path, texts, line='{k}\t{text}\n'):
  rows = [line.format(k=k, text=x) for k, x in enumerate(texts)]
  path.write_text(line.format(k='id', text='text') + ''.join(rows))
  return path


def documents(path, **options):
  (source,) = inputs.find(str(path)).train
  return [x for chunk in inputs.read(source, **options) for x in chunk.texts]


@pytest.mark.parametrize('line', ['{k}\t{text}\n', '{text}\tnews\t{k}\n'])
@pytest.mark.parametrize(
  'texts',
  [
    STRAY,
    FILLER + STRAY,
    ['One', '"It is never closed', 'Three'],
    [*FILLER, '"Go," I said.', '"Open', 'A 15" screen', 'Last'],
  ],
  ids=['closed', 'late', 'open', 'invalid'],
)
def test_stray_quotes_in_a_tsv_file_are_text(tmp_path, texts, line, caplog):
  assert documents(unquoted(tmp_path / 'a.tsv', texts, line)) == texts
  assert not caplog.text


@pytest.mark.parametrize('suffix', ['tsv', 'csv'])
@pytest.mark.parametrize(
  'texts',
  [
    ['Two\nlines', 'Plain'],
    ['def f():\n\treturn 1'],
    ['Prices\ntea\t3', 'Hello\nThanks, John'],
    ['He said "sales"\n2020\t15', 'He said "sales"\n2020,15'],
    ['Sales\n2020\t15', 'Sales\n2020,15', 'A later cell\nneeds quotes'],
    STRAY,
  ],
  ids=['lines', 'indented', 'no id', 'escaped', 'evidence', 'quotes'],
)
def test_quoted_cells_stay_whole(tmp_path, texts, suffix, caplog):
  path = tmp_path / f'a.{suffix}'
  with path.open('w', newline='') as file:
    writer = csv.writer(file, 'excel-tab' if suffix == 'tsv' else 'excel')
    writer.writerows([('id', 'text'), *enumerate(texts)])
  assert documents(path) == texts
  assert not caplog.text


def test_a_csv_file_with_stray_quotes_is_refused_unless_a_stored_run_reads_it(
  tmp_path,
):
  path = unquoted(tmp_path / 'a.csv', STRAY * 2, '{k},{text}\n')
  stored = DataOptions(
    path=str(path), reader=4, cache_dir=str(tmp_path / 'cache')
  )
  assert token_cache.prepare(stored).documents == 6
  with pytest.raises(UserError, match=r'a\.csv, line 3.*look like rows'):
    token_cache.prepare(dataclasses.replace(stored, reader=5))


def test_each_reader_has_its_own_cache_of_tsv_files(tmp_path):
  def prepare(path, reader):
    cache = str(tmp_path / 'cache')
    return token_cache.prepare(
      DataOptions(path=str(path), reader=reader, cache_dir=cache)
    )

  tabs = unquoted(tmp_path / 'a.tsv', STRAY)
  assert [prepare(tabs, x).documents for x in (3, 4, 3)] == [3, 5, 3]
  commas = unquoted(tmp_path / 'a.csv', ['One', 'Two'], '{k},{text}\n')
  assert prepare(commas, 3).root == prepare(commas, 4).root


def test_a_dialogue_with_tabs_is_not_split_but_labelled_rows_are(tmp_path):
  texts = ['Dialogue\nAnn:\thello\nBob:\thi'] * 2
  with (tmp_path / 'a.tsv').open('w', newline='') as file:
    rows = [('topic', 'text'), *(('chat', x) for x in texts)]
    csv.writer(file, 'excel-tab').writerows(rows)
  with pytest.raises(UserError, match='JSON Lines'):
    documents(tmp_path / 'a.tsv')
  labelled = unquoted(tmp_path / 'b.tsv', STRAY, 'news\t{text}\n')
  assert documents(labelled) == STRAY
