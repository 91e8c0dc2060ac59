name: Set up
description: Installs Rust and micromamba, and restores the compiled dependencies.

inputs:
  cache:
    description: The name of the cache. Jobs that build the same dependencies share one.
    required: true

runs:
  using: composite
  steps:
    # The workspace's `rust-version`. A fixed version keeps new clippy lints from failing unrelated changes.
    - name: Install Rust
      shell: bash
      run: |
        rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt
        rustup default 1.100
    # MySQL, RabbitMQ, linters and toolchains come from conda-forge.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        # Pull requests only read the caches, so that they evict none.
        save-if: ${{ github.ref == 'refs/heads/main' }}
