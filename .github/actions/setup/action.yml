name: Set up the tests
description: Installs the tools that the test runner does not install itself.

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version: "3.11"
    - uses: mamba-org/setup-micromamba@v2
    - uses: taiki-e/install-action@v2
      with:
        tool: cargo-nextest
    - name: Install Rust
      shell: bash
      run: |
        rustup toolchain install 1.95 --profile minimal --component clippy,rustfmt
        rustup default 1.95
    - name: Let the tests create namespaces, and run the binary as other users
      shell: bash
      run: |
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
        chmod o+x "$HOME"
