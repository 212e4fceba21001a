#!/usr/bin/env bash
# A launch script with the variables and options of torchtitan's own.
set -ex

NGPU=${NGPU:-8}
export LOG_RANK=${LOG_RANK:-0}

PYTORCH_ALLOC_CONF="expandable_segments:True" \
    torchrun --nproc_per_node="${NGPU}" --rdzv_backend c10d --rdzv_endpoint="localhost:0" \
    --local-ranks-filter "${LOG_RANK}" --role rank --tee 3 \
    -m torchtitan.train --module "${MODULE}" --config "${CONFIG}" "$@"
