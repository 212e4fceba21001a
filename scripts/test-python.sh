#!/bin/sh
# Tests the Python package, where a Python has torch: the one that PYTHON names, or one of this machine's. MUSTER names a
# program that is built; without it that of this checkout is. With --install-only nothing is tested, and Debian's torch
# is installed where no Python has one; safetensors, uv and the linter go into the target folder.
set -eu
cd "$(dirname "$0")/.."

tools=${CARGO_TARGET_DIR:-$PWD/target}/python
install="sh scripts/test-python.sh --install-only installs it"

skip() {
    echo "SKIPPED: $1" | tee -a "${SKIPPED_SUITES:-/dev/null}"
}

find_python() {
    for python in "${PYTHON:-python3}" /usr/bin/python3; do
        if "$python" -c 'import torch' 2>/dev/null; then
            return
        fi
    done
    false
}

if [ "${1:-}" = --install-only ]; then
    if ! find_python && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        packages="python3-torch python3-numpy libopenblas0-pthread"
        # shellcheck disable=SC2086 # several packages
        apt-get install -qq -y --no-install-recommends $packages >/dev/null ||
            { apt-get update -qq && apt-get install -qq -y --no-install-recommends $packages >/dev/null; }
    fi
    [ -d "$tools" ] || python3 -m pip install --quiet --no-deps --target "$tools" safetensors==0.8.0 ruff==0.17.8 || true
    [ -d "$tools-uv" ] || python3 -m pip install --quiet --target "$tools-uv" uv==0.13.15 || true
    [ -d "$tools-mypy" ] || python3 -m pip install --quiet --target "$tools-mypy" mypy==2.5.0 || true
    exit
fi
if [ -x "$tools/bin/ruff" ]; then
    "$tools/bin/ruff" check --no-cache --config python/pyproject.toml --extend-exclude examples/gpt2 \
        python benches examples scripts/docs scripts/test-summary.py tests/gpu/jobs tests/kubernetes worker/program/src/snapshot
    "$tools/bin/ruff" format --no-cache --config python/pyproject.toml --check --extend-exclude examples/gpt2 \
        python benches examples scripts/docs scripts/test-summary.py tests/gpu/jobs tests/kubernetes worker/program/src/snapshot
else
    skip "ruff is not installed; $install"
fi
if [ -d "$tools-mypy" ]; then
    # Third-party types are ignored, so that the result does not depend on the installed version of torch.
    MYPYPATH=python:scripts/docs:examples/gallery:tests/kubernetes PYTHONPATH=$tools-mypy python3 -m mypy --config-file python/pyproject.toml \
        --cache-dir "$tools-mypy/cache" --explicit-package-bases --exclude examples/gpt2/ \
        --no-site-packages --ignore-missing-imports --allow-subclassing-any --allow-untyped-decorators \
        --no-warn-return-any --no-warn-unused-ignores python/muster benches/kill_curve.py benches/buckets.py benches/trainers.py \
        worker/program/src/snapshot/sitecustomize.py scripts/docs scripts/test-summary.py examples tests/kubernetes
else
    skip "mypy is not installed; $install"
fi
if ! find_python; then
    skip "the Python tests need an interpreter with torch; PYTHON=... names one"
    exit
fi
if [ -z "${MUSTER:-}" ]; then
    cargo build --package muster --package muster-standin-nvml --locked
    MUSTER=${CARGO_TARGET_DIR:-$PWD/target}/debug/muster
fi
export MUSTER
PATH=$PATH:$tools-uv/bin
command -v uv >/dev/null || skip "the tests of program.requirements need uv; $install"
cd python
OMP_NUM_THREADS=1 PYTHONPATH=.:$tools "$python" -m unittest discover --start-directory tests
