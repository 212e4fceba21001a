#!/bin/sh
# The entry point of all tests. See docs/internals/testing.md.
#
#     sh scripts/test.sh           # the default tier: unit tests, simulations, and an end-to-end test of each feature
#     sh scripts/test.sh --all     # the other end-to-end tests as well, and the tests of the benchmarks
#     sh scripts/test.sh SUITE     # one suite, or the tier `ci` or `full`; --help lists them
#
# The first two need only Rust and a C compiler, and use cargo-nextest if it is installed.
# shellcheck disable=SC2086 # $packages has several options
set -eu
cd "$(dirname "$0")/.."

case $* in
"") profile=default packages="--workspace --exclude muster-bench" ;;
--all) profile=ci packages=--workspace ;;
*)
    if ! python3 -c 'import tomllib' 2>/dev/null; then
        echo "error: the suites need Python 3.11 or later as python3; without it, run sh scripts/test.sh [--all]" >&2
        exit 2
    fi
    exec python3 -m tests.runner "$@"
    ;;
esac

if cargo nextest --version >/dev/null 2>&1; then
    # One more than there are processors: end-to-end tests, of which two run at a time, often wait.
    cargo nextest run $packages --profile $profile --test-threads $(($(getconf _NPROCESSORS_ONLN) + 1))
    exec cargo test $packages --doc
fi

set --
if [ $profile = default ]; then
    # `cargo test` cannot filter the tests of one executable, so the others are skipped by name.
    selected=$(sed -n '/^\[profile.default\]/,/^"""/s/^| test(=\(.*\))$/\1/p' .config/nextest.toml)
    tests=$(cargo test $packages --test e2e -- --list)
    for name in $(echo "$tests" | sed -n 's/: test$//p' | grep -vxF "$selected"); do
        set -- "$@" --skip "$name"
    done
fi
cargo test $packages -- --exact "$@"
