#!/bin/bash
# UNTESTED: this template has never run against a cloud. Check each command before you use it.
#
# A provider for `muster autoscale` that calls Google Cloud's command line, where a zone refuses a
# second instance with the same name. On a cloud that allows one, `create` must prevent it.
#
# Variables for the pool's `env`:
#   ZONE      the zone of the instances
#   TEMPLATE  an instance template whose image has `muster` and the account `trainer`. A spot
#             instance must be deleted when it is preempted, not stopped.
set -euo pipefail

# Prints fields of the instances that match a filter.
instances() {
    gcloud compute instances list --zones="$ZONE" --filter="$1" --format="value($2)"
}

list() {
    instances "name~^$MUSTER_POOL_PREFIX" name,id,creationTimestamp | while read -r name id created; do
        created_s=$(date --date="$created" +%s)
        echo "$name $id $(($(date +%s) - created_s))"
    done
}

create() {
    existing=$(instances "name~^$1\$" id)
    if [[ -n $existing ]]; then
        return
    fi
    # The token goes through a private file, because other users can read a command line.
    script=$(mktemp)
    trap 'rm -f "$script"' EXIT
    cat >"$script" <<SCRIPT
#!/bin/bash
export MUSTER_TOKEN='${MUSTER_TOKEN:-}'
systemd-run --unit=muster-worker --setenv=MUSTER_TOKEN --property=KillMode=mixed \\
    muster worker $MUSTER_WORKER_ARGS --state=/var/lib/muster --run-as=trainer
SCRIPT
    gcloud compute instances create "$1" --zone="$ZONE" --source-instance-template="$TEMPLATE" \
        --metadata-from-file=startup-script="$script"
}

# Deletes by id, because a newer instance may have the same name.
destroy() {
    existing=$(instances "id=$1" id)
    if [[ -n $existing ]]; then
        gcloud compute instances delete "$1" --zone="$ZONE" --quiet
    fi
}

case ${1:-} in
list) list ;;
create | destroy) "$1" "$2" ;;
*)
    echo "usage: $0 list | create NAME | destroy ID" >&2
    exit 2
    ;;
esac
