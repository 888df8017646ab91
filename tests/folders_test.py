"""Each folder of tests has the name of a package, or a description here."""

import pathlib

TESTS = pathlib.Path(__file__).parent
PACKAGE = TESTS.with_name('diloco_jax')
DESCRIBED = {
  'comparisons': 'Whole runs whose budgets, data and numbers must be comparable.',
  'compatibility': 'The stored runs and documented programs of each release.',
  'conformance': 'Programs with one exact result, on every runtime.',
  'equivalence': 'The runtimes against each other, and against plain loops.',
  'generated': 'Random programs, their properties, and the results of a release.',
  'interactive': "Calls in a process that is the user's, such as a notebook.",
  'own_methods': "Users' optimizers, codecs, island rules and callbacks.",
  'own_tasks': "Users' models, losses and loaders.",
  'published': 'The study in experiments/studies/published.',
  'runtimes/endings': 'What each way of ending a run leaves in its process.',
  'step_cost': 'The tool in experiments/benchmarks/step_cost.',
  'traces': 'Reading traces of spot machines, and training on them.',
}


def test_only_the_described_folders_match_no_package():
  folders = {x.parent.relative_to(TESTS) for x in TESTS.rglob('*_test.py')}
  assert {str(x) for x in folders if not (PACKAGE / x).is_dir()} == {*DESCRIBED}
