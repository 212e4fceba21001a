#!/bin/sh
# Tests the Python package, where a Python has torch: the one that PYTHON names, or one of this machine's. MUSTER names a
# program that is built; without it that of this checkout is. With --install-only nothing is tested, and Debian's torch
# is installed where no Python has one; safetensors, uv, pytest and the linters go into the target folder.
set -eu
cd "$(dirname "$0")/.."

tools=${CARGO_TARGET_DIR:-$PWD/target}/python
install="sh scripts/test-python.sh --install-only installs it"

# Without this, every process would compile the same modules again.
unset PYTHONDONTWRITEBYTECODE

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
    [ -d "$tools" ] || python3 -m pip install --quiet --no-compile --no-deps --target "$tools" safetensors==0.8.0 ruff==0.17.8 || true
    [ -d "$tools-uv" ] || python3 -m pip install --quiet --no-compile --target "$tools-uv" uv==0.13.15 || true
    [ -d "$tools-mypy" ] || python3 -m pip install --quiet --no-compile --target "$tools-mypy" mypy==2.5.0 || true
    [ -d "$tools-pytest" ] || python3 -m pip install --quiet --no-compile --target "$tools-pytest" pytest==9.2.0 pytest-xdist==3.8.0 || true
    exit
fi
if [ -x "$tools/bin/ruff" ]; then
    "$tools/bin/ruff" check --no-cache --config python/pyproject.toml --extend-exclude examples/gpt2 \
        python benches examples scripts/docs scripts/test-summary.py tests/gpu/jobs tests/kubernetes tests/team worker/program/src/snapshot worker/program/src/hang cli/src/sandbox ml/tables/testdata
    "$tools/bin/ruff" format --no-cache --config python/pyproject.toml --check --extend-exclude examples/gpt2 \
        python benches examples scripts/docs scripts/test-summary.py tests/gpu/jobs tests/kubernetes tests/team worker/program/src/snapshot worker/program/src/hang cli/src/sandbox ml/tables/testdata
else
    skip "ruff is not installed; $install"
fi
if [ -d "$tools-mypy" ]; then
    # Third-party types are ignored, so that the result does not depend on the installed version of torch.
    MYPYPATH=python:scripts/docs:examples/gallery:tests/kubernetes:cli/src/sandbox/python PYTHONPATH=$tools-mypy python3 -m mypy --config-file python/pyproject.toml \
        --cache-dir "$tools-mypy/cache" --explicit-package-bases --exclude examples/gpt2/ \
        --no-site-packages --ignore-missing-imports --allow-subclassing-any --allow-untyped-decorators \
        --no-warn-return-any --no-warn-unused-ignores python/muster benches/kill_curve.py benches/buckets.py benches/trainers.py \
        benches/batches.py benches/checkpoints.py benches/checkpoints_script.py benches/device_memory.py benches/reduction.py benches/report \
        benches/groups.py benches/groups_script.py benches/frameworks.py benches/frameworks_script.py benches/recording.py benches/models/forecasts.py \
        cli/src/sandbox/python worker/program/src/hang worker/program/src/snapshot/sitecustomize.py scripts/docs scripts/test-summary.py examples tests/kubernetes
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
# nproc obeys OMP_NUM_THREADS.
num_cores=$(env -u OMP_NUM_THREADS nproc)
export OMP_NUM_THREADS=1 PYTHONPATH="$PWD:$tools:$tools-pytest"
if ! "$python" -c 'import pytest, xdist; assert pytest.version_tuple >= (9,)' 2>/dev/null; then
    # Earlier versions do not support subTest.
    echo "The tests run serially without pytest 9 and pytest-xdist; sh scripts/test-python.sh --install-only installs them"
    exec "$python" -m unittest discover --start-directory tests
fi
# The tests of a class may share a cluster or a reference run, so they stay in one process. The logging plugin would add
# handlers to the loggers under test, and the faulthandler plugin would report the crashes that tests cause on purpose.
PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 exec "$python" -m pytest -p xdist.plugin -p no:cacheprovider -p no:logging -p no:faulthandler \
    --numprocesses "$num_cores" --maxprocesses 8 --dist loadscope --assert plain --tb native --durations 20 -r fEs tests
