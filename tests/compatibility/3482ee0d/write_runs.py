"""Writes the stored runs with the release on PYTHONPATH. See README.md above."""

import pathlib
import shutil

import stored_task

for name in stored_task.RUNS:
  stored_task.train(name)
stored_task.sweep()
for path in [*pathlib.Path().glob('*/cache')]:
  shutil.rmtree(path)
for pattern in '*.html', '*.png', '*.svg':
  for path in pathlib.Path().rglob(pattern):
    path.unlink()
