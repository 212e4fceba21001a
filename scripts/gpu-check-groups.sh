#!/bin/sh
# Checks replica groups on two or more GPUs, as a part of gpu-check.sh. Kills and a second group must not change the
# result.
#
#     sh scripts/gpu-check-groups.sh MUSTER [cuda | cpu]
#
# On CPUs, two ranks train a tiny model, which only tests this script.
set -eu
muster=$(realpath "$(command -v "${1:?usage: sh scripts/gpu-check-groups.sh MUSTER [cuda | cpu]}")")
device=${2:-cuda}
root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export PYTHONPATH="$root/python:$root/examples/pytorch" MUSTER_STATE="$work/state"
cd "$work"

num_devices=2
if [ "$device" = cuda ]; then
    num_devices=$(python3 -c 'import torch; print(torch.cuda.device_count())')
fi
if [ "$num_devices" -lt 2 ]; then
    echo "error: replica groups need two GPUs for this check, but PyTorch sees $num_devices" >&2
    exit 2
fi
failed=0

fail() {
    echo "FAIL: $name: $1"
    failed=1
}

# train NAME GROUPS SIZE OPTIONS...: runs the program, and sets `hashes`.
train() {
    name=$1
    size=$3
    num_ranks=$(($2 * size))
    shift 3
    echo "== $name"
    # The output is shown at once, in case the run hangs.
    "$muster" run --fresh --name groups --nproc "$num_ranks" --group-size "$size" --shards 2 --device "$device" "$@" \
        -- python3 "$root/tests/gpu/group_program.py" "$device" 2>&1 | tee output
    hashes=$("$muster" logs groups --local --events | tail -n 1 | grep -oE '"(arena_hash|trace)":"[0-9a-f]+"' | xargs)
    grep -q '^groups completed' output || fail "the job did not complete"
}

# compare HASHES: checks that the last run has survived its kills with this result.
compare() {
    if [ -n "$(find . -maxdepth 1 -name 'kill-*' -print -delete)" ]; then
        fail "a planned kill did not happen"
    elif grep -q 'falling back' output; then
        fail "the job fell back to a checkpoint"
    elif [ -z "$1" ] || [ "$hashes" != "$1" ]; then
        fail "the result differs from that of the undisturbed run"
    else
        echo "ok: $name"
    fi
}

train "one group of $num_devices without shadow copies" 1 "$num_devices" --no-shadows
expected=$hashes
touch kill-program-3 kill-rank-6
train "one group of $num_devices, with two kills" 1 "$num_devices"
compare "$expected"

# A sum of two terms has only one order, so neither group can be left idle because of its topology.
small=1
[ "$num_devices" -lt 4 ] || small=2
train "one group of $small" 1 "$small" --no-shadows
expected=$hashes
touch kill-program-6
train "two groups of $small, with a kill" 2 "$small"
compare "$expected"
exit "$failed"
