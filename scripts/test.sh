#!/bin/sh
# Runs the Rust tests. Needs Rust and a C compiler, nothing else. With cargo-nextest the tests run
# side by side, each in a process of its own.
#
#     sh scripts/test.sh          # unit tests, simulations, and the end-to-end tests in tests/e2e/selection.txt
#     sh scripts/test.sh --all    # every end-to-end test as well, and the tests of the benchmarks
set -eu
cd "$(dirname "$0")/.."

case $* in
    --all)
        packages=--workspace
        shift
        ;;
    "")
        packages="--workspace --exclude muster-bench"
        # shellcheck disable=SC2086 # several options
        cargo test $packages --no-run
        # shellcheck disable=SC2086
        tests=$(cargo test $packages --quiet --test e2e -- --list)
        # `cargo test` cannot filter the tests of one executable, so the unselected ones are skipped by name.
        set -- --exact
        for name in $(echo "$tests" | sed -n 's/: test$//p' | grep -vxFf tests/e2e/selection.txt); do
            set -- "$@" --skip "$name"
        done
        ;;
    *)
        echo "usage: sh scripts/test.sh [--all]" >&2
        exit 2
        ;;
esac

# shellcheck disable=SC2086
if cargo nextest --version >/dev/null 2>&1; then
    # One more than there are processors: end-to-end tests, of which two run at a time, often wait.
    cargo nextest run $packages --test-threads $(($(getconf _NPROCESSORS_ONLN) + 1)) -- "$@"
    cargo test $packages --doc
else
    cargo test $packages -- "$@"
fi
