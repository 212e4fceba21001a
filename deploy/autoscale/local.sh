#!/bin/bash
# A provider for `muster autoscale` whose machines are worker processes on this machine.
#
# Variables for the pool's `env`:
#   MUSTER       the command to run (default: muster)
#   WORKER_ARGS  more options for `muster worker`
set -euo pipefail
shopt -s nullglob

# Each machine is a folder NAME.CREATED_NS, which is also its id.
machines=$MUSTER_POOL_STATE/machines

# A process id can be reused, so check that the process still has the folder among its arguments.
is_running() {
    [[ -s $machines/$1/pid ]] && grep -qsF "/$1/" "/proc/$(<"$machines/$1/pid")/cmdline"
}

lock() {
    exec 9>"$MUSTER_POOL_STATE/lock"
    flock 9
}

list() {
    for folder in "$machines"/*; do
        id=${folder##*/}
        if is_running "$id"; then
            echo "${id%.*} $id $((($(date +%s%N) - ${id##*.}) / 1000000000))"
        fi
    done
}

create() {
    for folder in "$machines/$1".*; do
        if is_running "${folder##*/}"; then
            return
        fi
    done
    id=$1.$(date +%s%N)
    mkdir -p "$machines/$id"
    read -ra options <<<"$MUSTER_WORKER_ARGS ${WORKER_ARGS:-}"
    setsid "${MUSTER:-muster}" worker "${options[@]}" --state "$machines/$id/state" \
        >>"$MUSTER_POOL_STATE/$1.log" 2>&1 9>&- &
    echo $! >"$machines/$id/pid"
    # Keep the lock until another `create` would see this machine.
    until is_running "$id"; do
        if [[ ! -e /proc/$! ]]; then
            tail -n 3 "$MUSTER_POOL_STATE/$1.log" >&2
            exit 1
        fi
        sleep 0.05
    done
}

destroy() {
    if is_running "$1"; then
        kill -KILL "$(<"$machines/$1/pid")"
    fi
    rm -rf --one-file-system "${machines:?}/${1:?}"
}

case ${1:-} in
list) list ;;
create | destroy)
    lock
    "$1" "$2"
    ;;
*)
    echo "usage: $0 list | create NAME | destroy ID" >&2
    exit 2
    ;;
esac
