#!/bin/sh
# Runs the long tests of the debugging tools, in python/tests/debugging. PYTHON names an interpreter with the packages
# of scripts/test-adapters.sh. MUSTER names the binary; without it, this checkout is built. Arguments go to unittest:
# `-k test_hangs` runs one file.
set -eu
cd "$(dirname "$0")/.."

if [ -z "${MUSTER:-}" ]; then
    cargo build --package muster --locked
    export MUSTER="${CARGO_TARGET_DIR:-$PWD/target}/debug/muster"
fi
export OMP_NUM_THREADS=1 PYTHONPATH="$PWD/python:$PWD/python/tests"
exec "${PYTHON:-python3}" -m unittest discover --start-directory python/tests/debugging --verbose "$@"
