#!/bin/sh
# Runs the long tests of a shared cluster. CI does not run them.
#
#     sh scripts/test-team.sh                # all parts
#     sh scripts/test-team.sh interactive    # one part
set -eu
cd "$(dirname "$0")/.."
selected=${1:-}
has_run=false

# Runs the command that follows a part's name, if that part is selected.
part() {
    if [ -z "$selected" ] || [ "$selected" = "$1" ]; then
        has_run=true
        shift
        "$@"
    fi
}

e2e() {
    cargo test --workspace --locked --test e2e -- "$@" --ignored --nocapture --test-threads 1
}

# Needs root, to mount small disks.
disk() {
    cargo build --release --locked
    target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)
    PATH="$target/release:$PATH" unshare --mount python3 tests/team/test_disk.py -v
}

# Needs tmux, and installs Jupyter in the target folder.
interactive() {
    cargo build --workspace --locked
    target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)
    python3 -m venv "$target/jupyter"
    "$target/jupyter/bin/pip" install --quiet jupyter-server ipykernel websocket-client
    PATH="$target/debug:$PATH" "$target/jupyter/bin/python" tests/team/test_interactive.py -v
}

part limits e2e limits::
part interactive interactive
part disk disk
part outputs e2e rented::outputs
part removal e2e recovery::removal

"$has_run" || { echo "unknown part: $selected" >&2; exit 2; }
