"""The names in a sweep's figures."""

import re

from diloco_jax.sweeps import figures
from diloco_jax.telemetry.analysis import comparison


def test_the_legend_names_a_function_without_its_prefix(tmp_path):
  curves = [comparison.Curve([1.0, 2.0], [8, 16], [3.0, x]) for x in (1.0, 2.0)]
  arms = 'method=__object__:__main___mine_0', 'method=my_code:make'
  page = figures.write(dict.fromkeys(arms, curves), tmp_path, 'simulated')
  names = re.findall('</svg>([^<]+)</span>', page)
  assert names == ['method=mine_0', 'method=my_code:make'] * 2
  assert page.count('opacity:0.2') == 4  # Each line keeps its band.
