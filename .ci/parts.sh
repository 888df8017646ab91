# shellcheck shell=bash
# The named parts of .ci/run and .ci/extended. Either script can run any part,
# and defines `check MODULE ARGUMENTS...`, through which a part runs Python.

# Each row has a part, the script that runs it by default, and the tools that it
# needs. The part is the function part_NAME, and a tool is install_NAME.
table='
lint          run
readme        run
integration   run       programs
colab         run       colab
docs          run       extras
gpu           run       gpu_compiler
numerical     run       extras
untimed       run       programs extras
minio         run       minio
processes     run       programs extras
scaling       extended
sweeps        extended  programs extras
long          extended  programs extras
timed         extended  programs extras
gpu_variants  extended  gpu_compiler
generated     extended
optimized     extended  programs extras
quality       extended
quick         -
'

parts_of() {
  awk -v script="$1" '$2 == script { print $1 }' <<< "$table"
}

is_part() {
  declare -F "part_$1" > /dev/null
}

# tools_of PART...: prints each tool once.
tools_of() {
  awk -v parts=" $* " 'index(parts, " " $1 " ") {
    for (k = 3; k <= NF; k++) if (!seen[$k]++) print $k
  }' <<< "$table"
}

# These numerical results are checked with the compiler settings that users have.
numerical=(
  tests/algorithm
  tests/models/pretrained/reference_test.py
  tests/equivalence/virtual_test.py::DeterminismTest
)
two_processes=tests/runtimes/processes/two_processes_test.py
programs=tests/generated/programs_test.py
without_gpu=(-k 'not the_gpu_compiler')

part_lint() {
  check ruff check .
  check ruff format --check .
  check mypy
}

part_readme() {
  local tests quickstart
  tests=$(from_readme tests)
  quickstart=$(from_readme quickstart)
  as_user "$tests"
  # The last of two equal flags counts.
  as_user "$quickstart --workdir=$scratch/quickstart"
  python experiments/check_quickstart.py "$scratch/quickstart"
}

part_integration() {
  check pytest -m 'integration and not slow' "${numerical[@]/#/--deselect=}"
}

part_colab() {
  local python=$tools/colab/bin/python
  if [ ! -x "$python" ]; then
    skip 'this needs Python 3.13'
    return
  fi
  "$python" -c 'import jax; print("JAX", jax.__version__)'
  "$python" -m pytest tests/host/program_cache_test.py \
    tests/algorithm/hoisting_test.py
  "$python" -m pytest -m slow "$two_processes" \
    tests/island/exchange/devices_test.py::test_in_two_processes
}

part_docs() {
  python -m sphinx -W -q -c docs . "$scratch/html"
}

# The tests of the TPU compiler run with the others where libtpu is installed.
compile_for_gpus() {
  # shellcheck disable=SC2046
  TEST_XLA_DEFAULTS=1 PYTHONPATH=$tools/cuda check pytest -k the_gpu_compiler \
    -m "$1" $(grep -rl --include='*_test.py' the_gpu_compiler tests | sort)
}

part_gpu() {
  compile_for_gpus slow
}

part_numerical() {
  TEST_XLA_DEFAULTS=1 check pytest -m 'untimed or (integration and not slow)' \
    "${numerical[@]}"
}

part_untimed() {
  check pytest -m 'slow and untimed' "${without_gpu[@]}" \
    "${numerical[@]/#/--deselect=}" --numprocesses=2 --durations=15
}

# The tests of S3's conditional writes and uploads run with a real server behind them.
part_minio() {
  local program
  if ! program=$(command -v minio); then
    skip 'this needs minio, or micromamba to install it'
    return
  fi
  TEST_MINIO=$program check pytest -m extended tests/bucket/mirror_test.py \
    -k 'S3 and (claims or paused or lease or another_machine or upload)'
}

part_processes() {
  check pytest -m 'slow and not untimed' "${without_gpu[@]}" --durations=15
}

part_scaling() {
  check experiments.benchmarks.scaling
}

# The simulator's seeds, mutation tests, studies and variants of integration tests.
part_sweeps() {
  check pytest -m 'extended and not slow' "${without_gpu[@]}" --numprocesses=2
}

# The variants of the slow tests in virtual time, and every setting.
part_long() {
  check pytest -m 'extended and slow and untimed' "${without_gpu[@]}" \
    --ignore="$programs" --numprocesses=2
}

# These run one at a time, and only tests at the lowest priority run beside them.
part_timed() {
  check pytest -m 'extended and slow and not untimed' "${without_gpu[@]}" \
    --ignore="$programs"
}

part_gpu_variants() {
  compile_for_gpus extended
}

part_generated() {
  check pytest -m extended "$programs" --numprocesses=2
}

part_optimized() {
  TEST_XLA_DEFAULTS=1 check pytest -m 'untimed or not slow' "${without_gpu[@]}" \
    tests/algorithm tests/conformance tests/equivalence
}

part_quality() {
  check experiments.studies.quality.run --seeds=1
  check experiments.studies.quality.branches --seeds=1
}

# Prints the test files that differ from BASE, the upstream branch or main.
changed_tests() {
  local base=${BASE:-}
  [ -n "$base" ] || base=$(
    git merge-base HEAD '@{upstream}' || git merge-base HEAD main || echo HEAD
  ) 2> /dev/null
  git diff --name-only --diff-filter=d "$base" -- 'tests/*_test.py' &&
    git ls-files --others --exclude-standard -- 'tests/*_test.py'
}

part_quick() {
  local changed
  changed=$(changed_tests)
  run lint part_lint
  run 'default tests' check pytest
  # shellcheck disable=SC2086
  [ -z "$changed" ] || run 'changed test files' check_changed $changed
  run 'a run with processes' check pytest -m slow "$two_processes"
}

# Their default tests have run. Pytest exits with 5 if they have no others.
check_changed() {
  check pytest -m 'integration and not slow' --numprocesses=2 "$@" || [ $? = 5 ]
}
