"""The settings of `muloco_scaled` follow the number of islands."""

import pytest

from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.config.builtin import muloco_scaled
from diloco_jax.sweeps import design
from experiments.studies.scaling import islands as study


def test_a_grid_over_islands_changes_the_settings_except_those_given():
  config = muloco_scaled.get_config()
  config.outer.momentum = 0.25
  runs = design.runs(config, {'islands': [1, 4, 16]}, {}, [0], baseline=False)
  found = [config_lib.resolve(x.config) for x in runs]
  assert [x.inner.weight_decay for x in found] == [0.1, 0.05, 0.025]
  assert [x.outer.lr for x in found] == [1 / 2, 4 / 5, 16 / 17]
  assert [x.outer.momentum for x in found] == [0.25] * 3


@pytest.mark.parametrize('islands', [0, -1])
def test_an_invalid_number_of_islands_is_named(islands, tmp_path, capsys):
  flags = [f'--workdir={tmp_path}', f'--config.islands={islands}']
  assert main.main(['', 'train', '--config=muloco_scaled', *flags]) == 2
  assert f'islands: got {islands}' in capsys.readouterr().err


def test_the_study_gives_every_arm_the_same_global_batch():
  runs = [config_lib.resolve(study.make_config(x, 1)) for x in study.SEEDS]
  assert {x.island_count * x.island_batch for x in runs} == {32}
