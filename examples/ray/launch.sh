#!/bin/sh
# Starts Ray on the machines of a Muster job, and runs a driver on the first:
#
#     muster submit --nodes 2 --until-rank-0-exits --secret RAY_AUTH_TOKEN -- sh launch.sh python train.py
#
# Muster kills Ray's daemons at the end. `ray stop` would also kill those of other jobs.
set -eu
: "${NODE_RANK:?start this script with muster run or muster submit, and --nodes}" "${1:?name the command of the driver}"

export RAY_ADDRESS="$MASTER_ADDR:$MASTER_PORT"
# In this mode, Ray refuses to start without a token.
export RAY_AUTH_MODE=token
export RAY_USAGE_STATS_ENABLED=0
# The head is usually gone when a node gets SIGTERM, so draining the node would only wait for a timeout.
export RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S=0

# Free ports and a private folder keep the jobs on a machine apart. In Ray's default folder, this cluster's address
# would also be found by any later `ray.init()`.
folder=$(mktemp -d -t ray.XXXXXX)
start_ray() {
    ray start --temp-dir="$folder" --min-worker-port=0 --max-worker-port=0 --dashboard-agent-listen-port=0 "$@"
}

if [ "$NODE_RANK" = 0 ]; then
    start_ray --head --node-ip-address="$MASTER_ADDR" --port="$MASTER_PORT" --include-dashboard=false
    exec "$@"
fi
# Ray retries until the head is up.
start_ray --address="$RAY_ADDRESS" --block
