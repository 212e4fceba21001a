#!/bin/sh
# Tests the CUDA build without a GPU, against stand-ins for the driver, NCCL and NVML (tests/gpu).
#
#     sh scripts/test-gpu.sh                    all tests
#     sh scripts/test-gpu.sh test_faults ...    only these tests of tests/gpu/jobs
#
# It installs LLVM (scripts/llvm-sdk.sh), and NVIDIA's assembler and math library from PyPI. It needs x86-64 Linux and
# python3 with pip. MUSTER_CUDA names a binary with the cuda feature; without it, that of this checkout is built.
set -eu
cd "$(dirname "$0")/.."

packages="nvidia-cuda-nvcc==13.5.37 nvidia-nvvm==13.5.79"
target=${CARGO_TARGET_DIR:-$PWD/target}
export GPU_TEST_DIR="$target/gpu"
export CUDA_PATH="$GPU_TEST_DIR/nvidia/nvidia/cu13"

if [ "$(cat "$GPU_TEST_DIR/nvidia/packages" 2>/dev/null)" != "$packages" ]; then
    rm -rf "$GPU_TEST_DIR/nvidia"
    # shellcheck disable=SC2086 # several packages
    python3 -m pip install --quiet --no-deps --target "$GPU_TEST_DIR/nvidia" $packages
    echo "$packages" >"$GPU_TEST_DIR/nvidia/packages"
fi

if [ -z "${MUSTER_CUDA:-}" ]; then
    sh scripts/llvm-sdk.sh
    cargo build --locked -p muster --features cuda
    # The next build without the feature replaces the original.
    export MUSTER_CUDA="$GPU_TEST_DIR/muster"
    cp --remove-destination "$target/debug/muster" "$MUSTER_CUDA"
fi

cargo build --locked -p muster-standin-cuda -p muster-standin-nvml
rm -rf "${GPU_TEST_DIR:?}/lib"
mkdir -p "$GPU_TEST_DIR/lib" "$GPU_TEST_DIR/ptx"
cp "$target/debug/libmuster_standin_cuda.so" "$GPU_TEST_DIR/lib/libcuda.so.1"
cp "$target/debug/libmuster_standin_nvml.so" "$GPU_TEST_DIR/lib/libnvidia-ml.so.1"
# cudarc prefers libcuda.so, which must not resolve to a real driver.
ln -s libcuda.so.1 "$GPU_TEST_DIR/lib/libcuda.so"
ln -s libcuda.so.1 "$GPU_TEST_DIR/lib/libnccl.so.2"

if [ $# -gt 0 ]; then
    cd tests/gpu/jobs
    exec python3 -B -m unittest --verbose "$@"
fi

cargo test --locked --workspace --test conformance --test nccl
# Start without kernels, so that every autotuning candidate is compiled, run and assembled.
rm -rf "$GPU_TEST_DIR/kernels" "$GPU_TEST_DIR"/ptx/*
python3 -B -m unittest discover --verbose --start-directory tests/gpu/jobs
python3 -B tests/gpu/jobs/assemble.py mlp

# Programs get their GPUs in the default build too. `cargo build` would compile the libraries again, with other features.
cargo test --locked --workspace --test e2e --no-run
export MUSTER="$GPU_TEST_DIR/default/muster"
install -D "$target/debug/muster" "$MUSTER"
sh scripts/test-torch-device.sh
(cd python/tests && MUSTER_TEST_ALL_GPUS=1 OMP_NUM_THREADS=1 PYTHONPATH=.. \
    "$target/adapters/newest/bin/python" -m unittest test_gpu_faults)
