#!/bin/bash
# A provider for `muster autoscale` whose machines are Slurm allocations of one node.
#
# Variables for the pool's `env`:
#   SBATCH_ARGS  options for sbatch, such as "--partition=spot --gpus=8 --exclusive --mem=0"
#   MUSTER       the command to run on the nodes (default: muster)
#   WORKER_ARGS  more options for `muster worker`
set -euo pipefail

# Prints the name, id and submission time of this user's allocations, oldest first.
allocations() {
    # These variables would hide some.
    unset "${!SQUEUE_@}"
    SLURM_TIME_FORMAT=%s squeue --me --all --noheader --sort=i --format='%j %i %V' "$@"
}

list() {
    allocations | awk -v prefix="$MUSTER_POOL_PREFIX" -v now="$(date +%s)" \
        'index($1, prefix) == 1 && !seen[$1]++ { print $1, $2, now - $3 }'
}

create() {
    exec 9>"$MUSTER_POOL_STATE/$1.lock"
    flock 9
    existing=$(allocations --name="$1")
    if [[ -n $existing ]]; then
        return
    fi
    read -ra options <<<"${SBATCH_ARGS:-}"
    # An autoscaler may itself run in an allocation, whose limits and CPU binding must not be inherited.
    for variable in "${!SLURM_@}" "${!SRUN_@}"; do
        [[ $variable == SLURM_CONF* || $variable == SLURM_JWT || $variable == SLURM_CLUSTERS ]] || unset "$variable"
    done
    # Slurm allows duplicate names. If two hosts submit one at once, `singleton` holds the second
    # back, and `list` shows it when the first has ended. A requeued job would have a used token.
    sbatch --output=%x.log --open-mode=append --signal=TERM@120 "${options[@]}" \
        --job-name="$1" --nodes=1 --dependency=singleton --no-requeue --export=ALL <<'SCRIPT'
#!/bin/bash
disk=$(mktemp -d) || exit
chmod 755 "$disk"
read -ra options <<<"$MUSTER_WORKER_ARGS ${WORKER_ARGS:-}"
# Only job steps are signalled at the start of a preemption's grace time.
srun --ntasks=1 --cpus-per-task="$SLURM_CPUS_ON_NODE" --cpu-bind=none \
    "${MUSTER:-muster}" worker "${options[@]}" --state "$disk/state" &
trap '' TERM
if ! wait $!; then
    echo "the worker failed; keeping $disk on $SLURMD_NODENAME, which may have the only copy of a file" >&2
    exit 1
fi
rm -rf --one-file-system "$disk"
SCRIPT
}

case ${1:-} in
list) list ;;
create) create "$2" ;;
destroy) scancel "$2" ;;
*)
    echo "usage: $0 list | create NAME | destroy ID" >&2
    exit 2
    ;;
esac
