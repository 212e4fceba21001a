#!/bin/sh
# Tests programs that shard their model across replica groups, on CPUs.
#
#     sh scripts/test-groups.sh [--quick | --seeds N | TEST...]
#
# --quick runs a few tests, and installs nothing. --seeds runs only the random failures: N seeds for each layout with
# FSDP, and a fifth as many for the others. The tests use the newest Python of scripts/test-adapters.sh. MUSTER names a
# built binary; without it, that of this checkout is built.
set -eu
cd "$(dirname "$0")/.."

target=${CARGO_TARGET_DIR:-$PWD/target}
if [ "${1:-}" = --quick ]; then
    if [ ! -f "$target/adapters/newest/packages" ]; then
        echo "SKIPPED: torch 2 is not installed; sh scripts/test-adapters.sh --install-only newest installs it" |
            tee -a "${SKIPPED_SUITES:-/dev/null}"
        exit
    fi
    set -- test_files test_released test_failures.FailureTest.test_kills_at_each_point_cost_no_step \
        test_failures.FailureTest.test_exception_saves_a_checkpoint_and_fails_the_job
else
    sh scripts/test-adapters.sh --install-only newest
fi
if [ "${1:-}" = --seeds ]; then
    export GROUP_SEEDS="${2:?--seeds needs a number}"
    set -- test_failures.RandomFailureTest
fi

if [ -z "${MUSTER:-}" ]; then
    cargo build --package muster --locked
    export MUSTER="$target/debug/muster"
fi
# Without this, every process would compile torch again.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPATH="$PWD/python:$PWD/python/tests" OMP_NUM_THREADS=1
cd python/tests/groups
exec "$target/adapters/newest/bin/python" ../run_suite.py "$@"
