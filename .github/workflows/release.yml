name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Install Rust
        run: |
          rustup toolchain install 1.100 --profile minimal
          rustup default 1.100
      - name: Check that the tag matches the version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: scripts/build-wheel.sh
      - run: sh scripts/test.sh wheel target/dist-wheel/*.whl
      - name: Build the sdist
        working-directory: python
        run: ../target/wheel-tools/bin/maturin sdist --out ../target/dist-wheel
      - run: sh scripts/test.sh wheel target/dist-wheel/*.tar.gz
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/dist-wheel
          if-no-files-found: error

  wheel-aarch64:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Install Rust
        run: |
          rustup toolchain install 1.100 --profile minimal --target aarch64-unknown-linux-gnu
          rustup default 1.100
      - run: scripts/build-wheel.sh --target aarch64-unknown-linux-gnu
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-aarch64
          path: target/dist-wheel
          if-no-files-found: error

  test-aarch64:
    needs: wheel-aarch64
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/download-artifact@v5
        with:
          name: wheel-aarch64
          path: target/dist-wheel
      - run: pip install torch numpy
      - run: sh tests/wheel/run.sh target/dist-wheel/*.whl

  image:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          name: packages
          path: target/dist-wheel
      - name: Build the image from the wheel
        run: |
          image="muster:${GITHUB_REF_NAME#v}"
          docker build -f deploy/Dockerfile --build-context wheel=target/dist-wheel -t "$image" .
          docker run --rm "$image" --version
          docker save --output muster-image.tar "$image"
      - uses: actions/upload-artifact@v4
        with:
          name: image
          path: muster-image.tar
          if-no-files-found: error
