#!/bin/sh
# Builds the muster-train wheel from the `dist` profile and checks it with auditwheel. The wheel is linked with zig
# against glibc 2.28, so it runs on any manylinux_2_28 system, whatever the glibc of this machine.
#
#   scripts/build-wheel.sh [MATURIN_OPTION...]
#
# The wheel is written to target/dist-wheel. The tools are installed from PyPI into target/wheel-tools.
set -eu
cd "$(dirname "$0")/.."

target=${CARGO_TARGET_DIR:-$PWD/target}
tools=$target/wheel-tools
out=$target/dist-wheel
policy=manylinux_2_28

[ -x "$tools/bin/pip" ] || python3 -m venv "$tools"
"$tools/bin/pip" install --quiet maturin==1.17.1 ziglang==0.17.1 auditwheel==6.8.2
export PATH="$tools/bin:$PATH"
# Cargo recompiles every crate when the path of the linker changes, so zig's wrappers stay beside the build.
export CARGO_ZIGBUILD_CACHE_DIR="$tools/zigbuild"

rm -rf "$out"
# Muster identifies a build by its build id, which zig writes only on request.
(cd python && maturin build --profile dist --zig --compatibility $policy --out "$out" "$@" \
    -- -C link-arg=-Wl,--build-id=sha1)

report=$(auditwheel show "$out"/*.whl)
echo "$report"
# auditwheel names the oldest policy that the wheel satisfies.
glibc=$(echo "$report" | tr '\n' ' ' | sed -n 's/.*platform *tag: *"manylinux_2_\([0-9]*\)_.*/\1/p')
if [ "${glibc:-99}" -gt "${policy##*_}" ]; then
    echo "error: the wheel does not satisfy $policy" >&2
    exit 1
fi
ls "$out"/*.whl
