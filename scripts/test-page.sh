#!/bin/sh
# Tests the page of a cluster in Chromium, with Node.js. MUSTER names a program that is built; without it that of this
# checkout is. What is missing is installed as root on Debian; where that fails, as elsewhere, the tests are skipped.
set -eu
cd "$(dirname "$0")/../tests/page"

CHROMIUM=${CHROMIUM:-$(command -v chromium || command -v chromium-browser || command -v google-chrome || true)}
if [ -z "$CHROMIUM" ] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
    apt-get install -qq -y --no-install-recommends chromium fonts-dejavu-core >/dev/null || true
    CHROMIUM=$(command -v chromium || true)
fi
if [ -z "$CHROMIUM" ] || ! command -v npm >/dev/null; then
    echo "SKIPPED: the dashboard's tests need Chromium and Node.js" | tee -a "${SKIPPED_SUITES:-/dev/null}"
    exit
fi
npm install --silent --no-audit --no-fund --no-package-lock
if [ "${1:-}" = --install-only ]; then
    exit
fi
if [ -z "${MUSTER:-}" ]; then
    (cd ../.. && cargo build --package muster --locked)
    MUSTER=${CARGO_TARGET_DIR:-$PWD/../../target}/debug/muster
fi
export CHROMIUM MUSTER
node --test --test-force-exit
