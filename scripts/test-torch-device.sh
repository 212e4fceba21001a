#!/bin/sh
# Tests muster.Run with its state on a simulated PyTorch device, and over gloo.
#
#     sh scripts/test-torch-device.sh [--seeds N | --quick]
#
# --seeds sets the number of seeds of random kills. --quick runs a few tests, and installs nothing. The tests use the
# newest Python of scripts/test-adapters.sh. MUSTER names a built binary; without it, that of this checkout is built.
set -eu
cd "$(dirname "$0")/.."

target=${CARGO_TARGET_DIR:-$PWD/target}
python=$target/adapters/newest/bin/python
tests=discover
case ${1:-} in
--quick)
    if [ ! -f "$target/adapters/newest/packages" ]; then
        echo "SKIPPED: torch 2 is not installed; sh scripts/test-adapters.sh --install-only newest installs it" |
            tee -a "${SKIPPED_SUITES:-/dev/null}"
        exit
    fi
    tests="
        test_aborts
        test_checkpoints.SlicedCheckpointTest.test_ranks_copy_only_their_parts_and_train_while_the_disk_is_slow
        test_host_copy
        test_memory
        test_trainers
        test_resident.ResidentTest.test_step_copies_little_waits_twice_and_overlaps
        test_kills.KillTest.test_kills_in_and_after_a_collective_cost_no_step
        test_kills.KillTest.test_kills_in_a_sharded_update_cost_no_step
    "
    ;;
--seeds | "")
    [ $# -eq 0 ] || export KILL_SEEDS="0:${2:?--seeds needs a number}"
    sh scripts/test-adapters.sh --install-only newest
    ;;
*)
    echo "unknown argument $1; expected --seeds N or --quick" >&2
    exit 2
    ;;
esac

if [ -z "${MUSTER:-}" ]; then
    cargo build --package muster --locked
    export MUSTER="$target/debug/muster"
fi
# Without this, every process would compile torch again.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPATH="$PWD/python:$PWD/python/tests:$PWD/python/tests/adapters" OMP_NUM_THREADS=1
cd python/tests/devices
# shellcheck disable=SC2086 # several tests
exec "$python" ../run_suite.py $tests
