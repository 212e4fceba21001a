name: Full tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    strategy:
      fail-fast: false
      matrix:
        # `newest` runs every suite, and the others those of the Python package.
        versions: [newest, oldest, unpinned]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The systemd suite needs Debian 12's packages, and other tests mount disks and create control groups.
    container:
      image: rust:1.100-bookworm
      options: --privileged --cgroupns=host --init --shm-size=4g
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: "26"
      - uses: mamba-org/setup-micromamba@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - name: Install system packages
        run: |
          apt-get update
          apt-get install -y --no-install-recommends chromium debootstrap fonts-dejavu-core iproute2 nftables \
            python3-pip python3-venv runc tmux
      - run: sh scripts/test.sh full --env ${{ matrix.versions }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: reports-${{ matrix.versions }}
          path: |
            target/test-reports
            target/nextest
