#!/bin/sh
# Runs seeds of the random disaster test on real processes, and prints the log of each that fails.
# It needs namespaces. Only root can mount the disk images with which a power loss drops writes.
#
#     sh scripts/test-recovery.sh [FIRST LAST]    # default: 0 99
#
# JOBS is the number of seeds that run at a time. PYTHON is an interpreter with torch, by default
# /usr/bin/python3. Without torch, built-in models replace the programs.
set -eu
cd "$(dirname "$0")/.."

tests=$(cargo test --workspace --locked --test e2e --no-run 2>&1 | sed -n 's/.*Executable.*(\(.*\))$/\1/p')
[ -n "$tests" ] || { echo "the tests do not build; run cargo test --test e2e --no-run" >&2; exit 1; }

# shellcheck disable=SC2016 # the inner shell expands these
seq "${1:-0}" "${2:-99}" | xargs -P "${JOBS:-2}" -n 1 sh -c '
    if log=$(RECOVERY_SEED=$1 "$0" recovery::random::one_seed --ignored --nocapture 2>&1); then
        case $log in
            *"SKIPPED, network"*) echo "$log"; exit 255 ;;
            *SKIPPED*) echo "$log" | grep SKIPPED ;;
        esac
        echo "seed $1: passed"
    else
        printf "%s\nseed %s: FAILED\n" "$log" "$1"
        exit 1
    fi' "$tests"
