#!/bin/sh
# Trains a Transformers Trainer on machines with private disks, which are destroyed and replaced one after another:
# once without a bucket, and once with one. It needs namespaces, and takes a few minutes.
#
#     sh scripts/test-rented.sh
#
# PYTHON names a Python with torch and transformers; without it, that of scripts/test-adapters.sh is installed.
set -eu
cd "$(dirname "$0")/.."

if [ -z "${PYTHON:-}" ]; then
    sh scripts/test-adapters.sh --install-only newest
    export PYTHON="${CARGO_TARGET_DIR:-$PWD/target}/adapters/newest/bin/python"
fi
cargo test --workspace --locked --test e2e -- rented::replacement::trainer --ignored --nocapture --test-threads 1
