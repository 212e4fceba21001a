#!/bin/sh
# Runs the Rust tests. Needs Rust and a C compiler, nothing else. With cargo-nextest the tests run
# side by side, each in a process of its own.
#
#     sh scripts/test.sh          # unit tests, simulations, and the end-to-end tests in tests/e2e/selection.txt
#     sh scripts/test.sh --all    # every end-to-end test as well, and the tests of the benchmarks
# shellcheck disable=SC2086 # $packages has several options
set -eu
cd "$(dirname "$0")/.."

case $* in
    --all) packages=--workspace selection= ;;
    "") packages="--workspace --exclude muster-bench" selection=tests/e2e/selection.txt ;;
    *)
        echo "usage: sh scripts/test.sh [--all]" >&2
        exit 2
        ;;
esac

set --
if cargo nextest --version >/dev/null 2>&1; then
    if [ -n "$selection" ]; then
        set -- --filterset "not binary(e2e) $(sed -n 's/^[^#].*/| test(=&)/p' "$selection" | tr '\n' ' ')"
    fi
    # One more than there are processors: end-to-end tests, of which two run at a time, often wait.
    cargo nextest run $packages --test-threads $(($(getconf _NPROCESSORS_ONLN) + 1)) "$@"
    cargo test $packages --doc
else
    if [ -n "$selection" ]; then
        # `cargo test` cannot filter the tests of one executable, so the others are skipped by name.
        tests=$(cargo test $packages --test e2e -- --list)
        for name in $(echo "$tests" | sed -n 's/: test$//p' | grep -vxFf "$selection"); do
            set -- "$@" --skip "$name"
        done
    fi
    cargo test $packages -- --exact "$@"
fi
