"""Which files of a corpus are trained on, held out and skipped."""

import pytest

from diloco_jax.data.text import inputs
from diloco_jax.errors import UserError


def create(root, names):
  for name in names.split():
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text('text')


def named(files):
  return ' '.join(x.name for x in files)


@pytest.mark.parametrize(
  ('train', 'test', 'skipped'),
  [
    ('train.jsonl', 'validation.jsonl', 'test.jsonl'),
    ('a.txt', 'Test.TXT', ''),
    ('train.bin', 'val.bin', 'meta.pkl prepare.py'),
    ('web_train_000001.bin', 'web_val_000000.bin', ''),
    ('en/c4-train.0-of-2.json.gz', 'en/c4-validation.0-of-1.json.gz', ''),
    ('wiki.train.raw', 'wiki.valid.raw', 'wiki.test.raw'),
    ('corpus.train', 'corpus.dev', ''),
    ('train/a.py train/test_a.py', 'valid/b.py', ''),
    ('train/0.arrow', 'test/0.arrow', 'dataset_dict.json train/state.json'),
    ('a.txt b.txt', '', 'dataset_info.json'),
    ('a.jsonl', '', 'LICENSE README.md'),
    ('a.md b/README.md dev/test.md', '', 'README.md logo.png'),
    ('blood_test.txt contest.txt latest.txt', '', ''),
    ('blood_test.txt contest.txt night_train.txt', '', ''),
    ('eval.py test/a.py test_utils.py train.py', '', ''),
    ('a.jsonl', '', 'load.py'),
    ('a.py', '', 'package.json'),
    ('a.py b.py c.parquet', '', ''),
  ],
)
def test_roles(tmp_path, train, test, skipped):
  create(tmp_path, f'{train} {test} {skipped} .git/HEAD')
  found = inputs.find(str(tmp_path))
  assert [named(x) for x in found] == [train, test, skipped]


def test_description(tmp_path):
  create(tmp_path, 'train.txt val.txt README.md')
  assert inputs.find(str(tmp_path)).describe() == (
    'training on train.txt; holding out val.txt; skipped README.md (metadata)'
  )


def test_globs_and_links(tmp_path):
  create(tmp_path, 'c/a.jsonl c/b.txt other/d.jsonl')
  (tmp_path / 'c/link').symlink_to(tmp_path / 'other')
  (tmp_path / 'c/loop').symlink_to(tmp_path / 'c')
  (tmp_path / 'c/loop2').symlink_to(tmp_path / 'c')
  for pattern, expected in {
    '': 'a.jsonl b.txt link/d.jsonl',
    '*.jsonl': 'a.jsonl',
    'l[i]nk': 'link/d.jsonl',
    '**/*.jsonl': 'a.jsonl link/d.jsonl',
  }.items():
    assert named(inputs.find(f'{tmp_path}/c/{pattern}').train) == expected


def test_eval_path_is_never_trained_on(tmp_path):
  create(tmp_path, 'a.txt b.txt val.txt')
  found = inputs.find(str(tmp_path), str(tmp_path / 'b.txt'))
  assert [named(x) for x in found] == ['a.txt', 'b.txt', 'val.txt']
  with pytest.raises(UserError, match='the same data'):
    inputs.find(str(tmp_path / 'a.txt'), str(tmp_path / 'a.txt'))


def test_split(tmp_path):
  create(tmp_path, 'extra/a.txt test/a.txt train/a.txt')
  create(tmp_path, 'dataset_dict.json')
  for split in ('', 'extra', 'test'):
    found = inputs.find(f'hf:{tmp_path}', split=split)
    assert named(found.train) == f'{split or "train"}/a.txt'
  with pytest.raises(UserError, match='the split "other"'):
    inputs.find(f'hf:{tmp_path}', split='other')


def test_a_folder_named_for_a_split_can_be_chosen(tmp_path):
  create(tmp_path, 'test/a.txt')
  assert named(inputs.find(str(tmp_path / 'test')).train) == 'a.txt'


@pytest.mark.parametrize('name', ['missing', '*.jsonl'])
def test_missing_path(tmp_path, name):
  with pytest.raises(UserError, match='no such file or folder'):
    inputs.find(str(tmp_path / name))
