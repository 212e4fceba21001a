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
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - name: Install system packages
        run: |
          sudo apt-get update
          sudo apt-get install -y tmux debootstrap debian-archive-keyring
      - run: sudo --preserve-env env "PATH=$PATH" sh scripts/test.sh full --env ${{ matrix.versions }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: reports-${{ matrix.versions }}
          path: |
            target/test-reports
            target/nextest
