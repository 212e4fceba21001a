#!/bin/sh
# Runs a command beside SeaweedFS, a real S3 server, in a network namespace with no route out. The command gets the
# AWS_* variables, and an empty bucket named `muster`.
#
#     sh tests/s3/with-seaweedfs.sh COMMAND...
#
# SeaweedFS and rclone are installed from conda-forge into S3_TOOLS (default: target/s3), with micromamba.
set -eu
script=$(realpath "$0")
cd "$(dirname "$script")/../.."
[ $# -gt 0 ] || { echo "usage: $0 COMMAND..." >&2; exit 2; }

if [ -z "${MUSTER_TEST_S3:-}" ]; then
    S3_TOOLS=$(realpath -m "${S3_TOOLS:-target/s3}")
    # Version 4.18 sometimes takes more than 30 s to assign a volume, which fails a test's request.
    [ -x "$S3_TOOLS/bin/weed" ] || micromamba create -y -q -p "$S3_TOOLS" -c conda-forge seaweedfs=4.09 rclone
    S3_DATA=$(mktemp -d)
    trap 'rm -rf "$S3_DATA"' EXIT
    export S3_TOOLS S3_DATA MUSTER_TEST_S3=127.0.0.1:8333
    # The server ends with the process namespace.
    unshare --map-root-user --net --pid --fork --kill-child --mount-proc sh "$script" "$@"
    exit
fi

ip link set lo up
for name in $(env | sed -n 's/^\(AWS_[A-Z0-9_]*\)=.*/\1/p'); do unset "$name"; done
export PATH="$PATH:$S3_TOOLS/bin" NO_PROXY=127.0.0.1 no_proxy=127.0.0.1 AWS_ENDPOINT_URL="http://$MUSTER_TEST_S3" \
    AWS_ACCESS_KEY_ID=first-key AWS_SECRET_ACCESS_KEY=made-up-secret AWS_EC2_METADATA_DISABLED=true \
    AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null

# The keys are those of tests/src/s3.rs, whose own requests are anonymous. Signed requests are verified.
cat >"$S3_DATA/users.json" <<USERS
{"identities": [
  {"name": "anonymous", "actions": ["Admin", "Read", "Write", "List"]},
  {"name": "tests", "actions": ["Admin", "Read", "Write", "List"], "credentials": [
    {"accessKey": "first-key", "secretKey": "made-up-secret"},
    {"accessKey": "other-key", "secretKey": "made-up-secret"}]}]}
USERS

# The server creates sockets with fixed names in /tmp, so its data folder takes the place of /tmp.
(
    cd "$S3_TOOLS/bin"
    TMPDIR=/tmp exec unshare --mount sh -c 'mount --bind "$S3_DATA" /tmp && exec ./weed "$@"' weed server -dir=/tmp \
        -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=1024 -volume.max=500 \
        -s3 -s3.port=8333 -s3.port.iceberg=0 -s3.config=/tmp/users.json
) >"$S3_DATA/log" 2>&1 &

request() { curl --silent --fail --output /dev/null --max-time 30 "$@"; }
deadline=$(($(date +%s) + 120))
until request -X PUT "$AWS_ENDPOINT_URL/muster" || true; request -T "$script" "$AWS_ENDPOINT_URL/muster/ready"; do
    if ! kill -0 $! || [ "$(date +%s)" -gt $deadline ]; then
        tail "$S3_DATA/log"
        echo "SeaweedFS does not accept writes" >&2
        exit 1
    fi
    sleep 0.5
done
request -X DELETE "$AWS_ENDPOINT_URL/muster/ready"
"$@"
