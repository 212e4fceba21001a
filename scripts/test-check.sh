#!/bin/sh
# Runs `muster check` on every planted fault, and on the examples in examples/pytorch and examples/lightning. PYTHON
# names an interpreter with Lightning and the packages of examples/requirements.txt. MUSTER names the binary; without
# it, this checkout is built. Arguments go to unittest: `-k fault` runs only the faults, which need only torch.
set -eu
cd "$(dirname "$0")/.."

if [ -z "${MUSTER:-}" ]; then
    cargo build --package muster --locked
    export MUSTER="${CARGO_TARGET_DIR:-$PWD/target}/debug/muster"
fi
MUSTER_TEST_CHECK=1 OMP_NUM_THREADS=1 "${PYTHON:-python3}" python/tests/test_check.py --verbose "$@"
