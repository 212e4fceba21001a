# syntax=docker/dockerfile:1
# An image with the `muster` command, the `muster` Python package and uv. Build it from the repository root:
#
#   docker build -f deploy/Dockerfile -t muster:0.7.0 .

# Any Debian or Ubuntu image with Python 3.10 or later and pip, such as one of PyTorch's.
ARG BASE_IMAGE=python:3.12-slim-bookworm

FROM rust:1.100-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends python3-venv
WORKDIR /src
COPY . .
# `cuda` lets built-in models use GPUs; PyTorch programs do not need it. That build links C++ libraries, so it
# uses the system's linker, and needs glibc 2.36 or later in BASE_IMAGE.
ARG FEATURES=
RUN if [ -z "$FEATURES" ]; then scripts/build-wheel.sh; else \
        python3 -m venv /tools && /tools/bin/pip install 'maturin>=1.16,<2' && cd python && \
        /tools/bin/maturin build --profile dist --compatibility linux --features "$FEATURES" --out ../target/dist-wheel; \
    fi

# `--build-context wheel=FOLDER` replaces this stage with a wheel that is already built.
FROM scratch AS wheel
COPY --from=build /src/target/dist-wheel/ /

FROM ${BASE_IMAGE}
USER 0
RUN [ -s /etc/ssl/certs/ca-certificates.crt ] || \
    { apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -r /var/lib/apt/lists/*; }
# On GPUs, `torch.compile` uses Triton, which compiles C at run time.
RUN command -v gcc || \
    { apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -r /var/lib/apt/lists/*; }
RUN --mount=from=wheel,target=/mnt \
    PIP_BREAK_SYSTEM_PACKAGES=1 python3 -m pip install --no-cache-dir /mnt/*.whl uv
# A new Docker volume takes the owner of its mount point.
RUN groupadd --gid 10001 muster && useradd --uid 10001 --gid muster --create-home --no-log-init muster && \
    install -d -o muster -g muster /var/lib/muster /etc/muster/tokens /etc/muster/worker
# With these capabilities, NVIDIA's container runtime mounts CUDA's driver library and NVML.
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility
# GKE mounts them here instead, without telling the dynamic loader.
ENV LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}/usr/local/nvidia/lib64
USER 10001:10001
WORKDIR /home/muster
EXPOSE 4600 4680
ENTRYPOINT ["muster"]
CMD ["--help"]
