"""Trains in an emulated bucket, and copies its objects into `bucket/`."""

import os
import pathlib
import socket

import fsspec

from diloco_jax import main
from tests.data import object_store

socket.gethostname = lambda: 'host'
with object_store.serve('gs') as store:
  os.environ['DILOCO_JAX_STAGING_DIR'] = 'staging'
  os.environ['DILOCO_JAX_LEASE_S'] = '6'  # Logs are uploaded in increments.
  words = ['train', '--config=bucket_config.py', f'--workdir={store.url}/run']
  assert main.main(['', *words]) == 0
  objects = fsspec.filesystem('gs')
  for name in objects.find(store.bucket):
    path = pathlib.Path('bucket', name.removeprefix(f'{store.bucket}/run/'))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(objects.cat_file(name))
