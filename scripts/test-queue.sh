#!/bin/sh
# Runs the queue's long tests on real local clusters: the shares of two teams over fifty jobs, a flood of
# submissions from one user, and retention on a coordinator that installs a snapshot. They take a few minutes.
#
#     sh scripts/test-queue.sh
set -eu
cd "$(dirname "$0")/.."

cargo test --workspace --locked --test e2e -- queue::long retention:: --ignored --nocapture --test-threads 1
