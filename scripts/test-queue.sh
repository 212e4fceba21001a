#!/bin/sh
# Runs the queue's long tests on real local clusters: the shares of two teams over fifty jobs, and a flood of
# submissions from one user. They take a few minutes, and need an otherwise idle machine.
#
#     sh scripts/test-queue.sh
set -eu
cd "$(dirname "$0")/.."

cargo test --workspace --locked --test e2e -- queue::long --ignored --nocapture --test-threads 1
