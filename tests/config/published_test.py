"""The configs that follow published settings."""

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config.builtin import lm_1b
from diloco_jax.config.builtin import paper
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from tests.migrations import earlier


def test_the_papers_settings_fit_its_model():
  run = config_lib.resolve(paper.get_config())
  shapes = assembly.param_shapes(assembly.make_task(run), run.seed)
  layout = assembly.layout(run, shapes)
  sync = layout.run.sync
  assert (len(layout.partition.sizes), sync.period, sync.overlap) == (24, 24, 2)
  assert not sync.adaptive_overlap
  assert not sync.adaptive_grace  # That one may wait longer than a step.


def test_a_large_run_without_momentum_resumes_without_it(tmp_path):
  config = lm_1b.get_config()
  config.outer.lr = config.outer.momentum = None
  serialization.save(earlier.loaded(config_lib.resolve(config), 0), tmp_path)
  shipped = config_lib.resolve(lm_1b.get_config(), workdir=tmp_path)
  resume.check_workdir(resume.resumed(shipped, tmp_path), tmp_path)
  config.outer.momentum = 0.9
  with pytest.raises(UserError, match=r'outer.momentum \(0.0 there, 0.9 here'):
    resume.check_workdir(config_lib.resolve(config), tmp_path)
  config.outer.lr, config.outer.momentum = 1.0, 0.0
  resume.check_workdir(config_lib.resolve(config), tmp_path)
