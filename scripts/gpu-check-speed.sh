#!/bin/sh
# Trains GPT-2 with DistributedDataParallel and under `muster bench`, as a part of gpu-check.sh:
#
#     sh scripts/gpu-check-speed.sh MUSTER [cuda | cpu]
#
# Both use one rank per GPU, and the same batch per rank. With one GPU, the reference is a plain loop. On CPUs, two ranks
# train a tiny model, which only tests this script.
set -eu
muster=$1 device=${2:-cuda}
root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export PYTHONPATH="$root/python" MUSTER_STATE="$work"

set -- python3 "$root/benches/peers/torch_gpu.py" --device "$device" --batch 4 --warmup 10 --steps 30
if [ "$device" = cuda ]; then
    ranks=$(python3 -c 'import torch; print(torch.cuda.device_count())')
else
    ranks=2
    set -- "$@" --precision f32 --layers 1 --heads 2 --width 32 --context 32 --vocabulary 256
fi

echo "PyTorch, with deterministic algorithms off; step_ms is the median:"
"$muster" run --nproc "$ranks" --max-restarts 0 -- "$@"
printf '\nMuster:\n'
"$muster" bench --nproc "$ranks" --shards "$ranks" --device "$device" --state-location device --warmup 10 --steps 30 \
    --checkpoint-every 35 --compare-determinism -- "$@" --muster
