# shellcheck shell=bash
# Sets up the environment of the checks, and installs the tools that they need.
# The tools stay in .tools/ between runs, and that folder can always be deleted.

tools=$PWD/.tools

# The tests write many small files and wait for each to reach the disk.
keep_temporary_files_in_memory() {
  local free options
  read -r free options < <(findmnt -nbo AVAIL,OPTIONS /dev/shm) || return 0
  if [[ $free -gt $((8 << 30)) && $options != *noexec* ]]; then
    in_memory=$(mktemp -d /dev/shm/XXXX) # A socket's path must be short.
    export TMPDIR=$in_memory
  fi
}

# from_readme NAME: the one-line command under `<!-- command: NAME -->`.
from_readme() {
  awk -v marker="<!-- command: $1 -->" '
    index($0, marker) { wanted = 1; next }
    wanted && /^```/ { if (inside) exit; inside = 1; next }
    wanted && inside && NF { print; lines++ }
    END { if (lines != 1) exit 1 }
  ' README.md || {
    echo "README.md has no one-line command marked '$1'" >&2
    return 1
  }
}

set_up_environment() {
  export JAX_PLATFORMS=cpu
  # Tests start hundreds of processes: none should compile the package again.
  unset PYTHONDONTWRITEBYTECODE
  # Most installed modules are never imported, so pip need not compile them.
  export PIP_COMPILE=false
  # Page faults are slow in virtual machines, and huge pages need fewer of them.
  export GLIBC_TUNABLES=${GLIBC_TUNABLES:-glibc.malloc.hugetlb=1}
  keep_temporary_files_in_memory
  export TEST_COMPILED=${in_memory:-$scratch}/compiled # See tests/conftest.py.
  system_path=$PATH
  export VIRTUAL_ENV=$PWD/.venv
  PATH=$PWD/.venv/bin:$PATH:$tools/promtool/usr/bin:$tools/minio/bin
}

# as_user COMMAND: runs a command of the README outside the environment.
as_user() {
  env -u VIRTUAL_ENV PATH="$system_path" bash -euo pipefail -c "$1"
}

install_package() {
  local command
  command=$(from_readme tests)
  as_user "${command% && *}"
}

# kept NAME: calls `make_NAME FOLDER`, unless that has succeeded with these pins.
kept() {
  local folder=$tools/$1 pins
  pins=$({ cat constraints*.txt setup.py; declare -f "make_$1"; pwd; } | cksum)
  [ "$(cat "$folder/.pins" 2> /dev/null)" != "$pins" ] || return 0
  rm -rf "$folder"
  mkdir -p "$tools"
  "make_$1" "$folder" "${@:2}" && echo "$pins" > "$folder/.pins"
}

# install PROGRAM PACKAGE...: for tests that are skipped without the program.
install() {
  if ! command -v "$1" && command -v apt-get && [ "$(id -u)" -eq 0 ]; then
    apt-get -qq update && DEBIAN_FRONTEND=noninteractive \
      apt-get -qq install --yes --no-install-recommends "${@:2}" ||
      echo "$1 cannot be installed" >&2
  fi > /dev/null
}

# Beyond the README's commands, uv installs in a fraction of pip's time.
make_uv() {
  PATH=$system_path python3 -m venv "$1" &&
    "$1/bin/pip" install --quiet uv==0.14.1
}

uv_install() {
  kept uv && UV_HTTP_TIMEOUT=180 "$tools/uv/bin/uv" pip install --quiet \
    --cache-dir "$scratch/uv" "$@"
}

make_colab() {
  "$2" -m venv --without-pip "$1"
}

# Installs the package with Colab's versions, if Python 3.13 is on PATH or in pyenv.
install_colab() {
  local other
  for other in python3.13 \
    "${PYENV_ROOT:-$HOME/.pyenv}"/versions/3.13.*/bin/python; do
    "$other" -c 'import venv' 2> /dev/null || continue
    kept colab "$other"
    # The first pin of each package counts.
    awk -F == '!seen[$1]++' constraints-colab.txt constraints.txt \
      > "$scratch/constraints.txt"
    # Two builds must not write to one source folder at the same time.
    mkdir "$scratch/source"
    cp -R diloco_jax setup.py pyproject.toml README.md "$scratch/source"
    uv_install --python "$tools/colab" --compile-bytecode \
      --constraint "$scratch/constraints.txt" "$scratch/source" pytest \
      pytest-timeout pytest-xdist
    return
  done
}

# The GPU compiler gets a folder of its own, so that other tests run without it.
make_cuda() {
  uv_install --python "$tools/uv" --constraint constraints.txt \
    --target "$1" 'jax-cuda13-plugin[with-cuda]'
}

install_gpu_compiler() {
  [ "$(uname -s)" != Linux ] || kept cuda
}

# It is only unpacked, because Debian's package would start a server.
make_promtool() {
  (cd "$scratch" && apt-get -qq download prometheus && dpkg -x prometheus_*.deb "$1")
}

install_programs() {
  install chromium chromium
  install slurmd slurmctld slurmd slurm-client munge iproute2
  if ! command -v promtool && command -v apt-get; then
    kept promtool || echo 'promtool cannot be installed' >&2
  fi > /dev/null
}

make_minio() {
  micromamba create --quiet --yes --prefix "$1" --channel conda-forge minio-server
}

install_minio() {
  if ! command -v minio && command -v micromamba; then
    kept minio
  fi > /dev/null
}

install_extras() {
  # UV_TORCH_BACKEND=cpu selects the much smaller CPU build of PyTorch.
  uv_install --constraint constraints.txt --editable '.[hf,ray,reference,docs]'
}
