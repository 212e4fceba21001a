#!/bin/sh
# Installs Muster into a clean virtual environment outside the checkout, and runs the quickstart and the digits
# examples there.
#
#   sh scripts/test.sh wheel WHEEL
#   sh scripts/test.sh wheel SDIST                                   # these two compile it
#   sh scripts/test.sh wheel "git+file://$PWD#subdirectory=python"
#
# PYTHON names an interpreter with torch, which the new environment imports to test a muster.Run script.
set -eu
case $#:${1:-} in
1:git+*) package=$1 ;;
1:*.tar.gz) package=$(realpath -e "$1") ;;
1:*.whl)
    package=$(realpath -e "$1")
    export PIP_NO_INDEX=1
    ;;
*)
    echo "usage: $0 WHEEL | SDIST | GIT_URL" >&2
    exit 2
    ;;
esac
root=$(realpath "$(dirname "$0")/../..")
python=${PYTHON:-python3}
digits_hash=38bcc38d9c13

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cp -R "$root/examples/digits" "$root/examples/pytorch" .
unset PYTHONPATH MUSTER_COORDINATOR MUSTER_TOKEN MUSTER_LOGIN
export MUSTER_STATE="$work/state" MUSTER_CACHE="$work/cache" XDG_CONFIG_HOME="$work/config"

"$python" -m venv venv
venv/bin/pip install --quiet "$package"
torch=$("$python" -c 'import importlib.util as u; print(u.find_spec("torch").origin)')
PATH=$work/venv/bin:$PATH

# Runs muster with --json among these arguments, and prints the hash of the parameters that it trained.
final_hash() {
    muster "$@" > events.json || { cat events.json >&2; return 1; }
    python -c '
import json
events = [json.loads(line) for line in open("events.json")]
print(next(event for event in events if event["event"] == "finished")["arena_hash"][:12])'
}
expect() {
    [ -n "$2" ] && [ "$2" = "$3" ] || { echo "FAILED: $1: got '$2', expected '$3'" >&2; exit 1; }
    echo "ok: $1: $2"
}

muster --version
expect "the command" "$(command -v muster)" "$work/venv/bin/muster"
if [ "$(uname -m)" != x86_64 ]; then
    # Other CPUs round differently.
    digits_hash=$(final_hash train --json digits/job.toml --nproc 1 --set name=one-rank)
fi
expect "the digits job on two ranks" "$(final_hash train --json digits/job.toml --nproc 2)" "$digits_hash"

# Appended to the search path, so the wheel takes precedence over a package beside torch.
dirname "$(dirname "$torch")" > "$(python -c 'import site; print(site.getsitepackages()[0])')/torch.pth"
expect "the package" "$(python -c 'import muster, sys; print(muster.__file__.startswith(sys.prefix))')" True
run() {
    final_hash run --json --name "ranks-$1" --nproc "$1" --shards 8 pytorch/digits.py
}
expect "muster.Run on two ranks and on one" "$(run 2)" "$(run 1)"

# Prints the quickstart's code blocks in one language.
quickstart() {
    sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/p" "$root/docs/getting-started/quickstart.md" | grep -v '^```'
}
mkdir quickstart
cd quickstart
quickstart python > train.py
expect "the quickstart" "$(sh -ec "$(quickstart sh)" | tail -n 1)" identical
