name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  binary:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    # The archive for macOS is for development only, and must not block a release.
    continue-on-error: ${{ startsWith(matrix.runner, 'macos') }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - name: Install Rust
        run: |
          rustup toolchain install 1.100 --profile minimal
          rustup default 1.100
      - name: Install the GNU tools that the scripts use
        if: runner.os == 'macOS'
        run: |
          brew install bash coreutils gnu-sed grep
          for formula in coreutils gnu-sed grep; do
            echo "$(brew --prefix "$formula")/libexec/gnubin" >>"$GITHUB_PATH"
          done
      - name: Build
        run: .ci/release binary
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/dist/*.tar.gz
          if-no-files-found: error

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Build the SDKs and the site
        env:
          SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}
        run: .ci/release packages
      - name: Check that the tag names the version in Cargo.toml
        run: ls "target/dist/synod-docs-${GITHUB_REF_NAME#v}.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/dist/*
          if-no-files-found: error

  draft:
    needs: [binary, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          (cd dist && sha256sum -- synod* >SHA256SUMS)
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { is_wanted = $2 == version; next } is_wanted' .github/CHANGELOG.md >notes.md
          test -s notes.md
          is_candidate=false
          [[ $GITHUB_REF_NAME != *-rc.* ]] || is_candidate=true
          gh release create "$GITHUB_REF_NAME" --draft --prerelease="$is_candidate" --verify-tag --notes-file notes.md dist/*
