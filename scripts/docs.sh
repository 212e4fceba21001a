#!/bin/sh
# Builds the manual. The tools are installed from PyPI into the target folder.
#
#   scripts/docs.sh             checks the pages and the generated references, and builds target/site
#   scripts/docs.sh generate    rewrites the generated references
#   scripts/docs.sh serve       previews the site
#
# MUSTER names a binary that is already built; without it, this checkout's is built.
set -eu
cd "$(dirname "$0")/.."

target=${CARGO_TARGET_DIR:-$PWD/target}
tools=$target/docs-tools
requirements=scripts/docs/requirements.txt

run_mkdocs() {
    if ! cmp -s $requirements "$tools/requirements.txt"; then
        rm -rf "$tools"
        python3 -m pip install --quiet --no-compile --no-deps --target "$tools" --requirement $requirements
        cp $requirements "$tools"
    fi
    PYTHONPATH=$tools python3 -m mkdocs "$@"
}

references() {
    [ -n "${MUSTER:-}" ] || cargo build --package muster --locked
    python3 scripts/docs/generate.py "${MUSTER:-$target/debug/muster}" "$@"
}

case ${1:-check} in
check)
    references --check
    python3 scripts/docs/check_pages.py
    python3 scripts/docs/check_examples.py
    run_mkdocs build --strict --site-dir "$target/site"
    ;;
generate) references ;;
serve) run_mkdocs serve ;;
*)
    echo "usage: $0 [check | generate | serve]" >&2
    exit 2
    ;;
esac
