"""Reading an array's shards leaves no reference cycle."""

import pathlib
import weakref

import jax
import numpy as np

import diloco_jax
from diloco_jax import array_shards
from diloco_jax.host import collector


def test_the_array_is_freed_without_a_collection():
  with collector.paused():
    x = jax.device_put(np.ones(4))
    assert array_shards.addressable(x)[0].data.shape == (4,)
    alive = weakref.ref(x)
    del x
    assert alive() is None


def test_no_other_module_reads_the_shards_directly():
  files = pathlib.Path(diloco_jax.__file__).parent.rglob('*.py')
  found = [x.name for x in files if b'.addressable_shards' in x.read_bytes()]
  assert found == ['array_shards.py']
