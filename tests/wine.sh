#!/bin/bash
# Runs Windows' Python and torch under Wine, with the package of the current folder; for `make test-wine`.
#
#   tests/wine.sh FOLDER ARGUMENTS   runs `python.exe ARGUMENTS`; the first call installs into FOLDER
#
# It needs root on x86-64, wine, micromamba, pip and iproute2. The program runs in a venv, as a user's does: python.exe
# is a launcher there, and the interpreter its child. It has only loopback, and what it leaves running ends with it.
# Make one call at a time for each FOLDER.
set -euo pipefail
[ $# -ge 2 ] || { echo "usage: $0 FOLDER ARGUMENTS" >&2; exit 2; }
for program in wine micromamba ip; do
  command -v $program >/dev/null || { echo "$0 needs $program on the PATH" >&2; exit 2; }
done
folder=$(realpath -m "$1")
shift
export WINEPREFIX=$folder/wine WINEDEBUG=${WINEDEBUG:--all}
runtime=ucrtbase,msvcp140,msvcp140_atomic_wait,vcruntime140,vcruntime140_1,concrt140 # with Wine's own, numpy aborts
export WINEDLLOVERRIDES="$runtime=n,b;mscoree,mshtml,winemenubuilder.exe,winedbg.exe="
export PYTHONUTF8=1
export KMP_AFFINITY=disabled # else OpenMP calls a function that Wine 8 lacks
export WINEPATH="Z:$folder/python;Z:$folder/python/Library/bin" PYTHONPYCACHEPREFIX=Z:$folder/bytecode
unset DISPLAY PYTHONDONTWRITEBYTECODE

windows() { # through pipes, because Python under Wine cannot use every kind of file as a standard stream
  : | unshare --net --pid --mount-proc --kill-child bash -c \
    'ip link set lo up && wine "$@"; code=$?; wineserver -k; wineserver -w; exit $code' - "$@" 2>&1 | cat
}

wheels() {
  env -u PYTHONPYCACHEPREFIX python3 -m pip install -qq --no-compile --platform win_amd64 --python-version 3.14 \
    --only-binary=:all: --target "$folder/venv/Lib/site-packages" "$@"
}

if [ ! -e "$folder/venv" ]; then
  mkdir -p "$folder"
  CONDA_OVERRIDE_WIN=10 micromamba create -y -q -r "$folder/mamba" -p "$folder/python" --platform win-64 -c conda-forge python=3.14
  rm -rf "$folder/python/lib" # pip in Linux' layout, which Wine would confuse with Lib
  windows winecfg -v win10
  windows "$folder/python/python.exe" -m venv --without-pip "Z:$folder/venv"
fi >&2
if [ ! -e "$folder/installed" ]; then
  # pip judges requirements by the system that it runs on, and would look for torch's CUDA libraries of Linux
  wheels --no-deps torch==2.16.0 torchvision==0.29.2 torchmetrics {,pytorch-}'lightning>=2.6.6,<2.7'
  wheels filelock sympy networkx jinja2 'fsspec[http]' lightning-utilities pyyaml tqdm colorama tzdata setuptools \
    tensorboard packaging psutil tabulate cryptography numpy scikit-learn rich charset-normalizer \
    matplotlib pandas plotly tbparse 'jsonargparse[signatures]<5' pytest pytest-timeout pytest-xdist \
    'hypothesis<6.140' # newer versions may have a Rust library, which Wine 8 cannot load
  touch "$folder/installed"
fi >&2
PYTHONPATH=Z:$PWD windows "$folder/venv/Scripts/python.exe" "$@"
