# Runs everything that `.ci/run` does, and the whole integration tier.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: lint
      - run: ./tests/lint
      - run: .ci/site

  # A new advisory can fail this job without a change to the repository.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: advisories
      - run: ./tests/lint advisories

  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: tests
      - run: ./tests/run
      - run: ./tests/run --unit

  simulator:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: simulator
      - run: ./tests/run --simulator

  # macOS is for development only. The other tests need Linux.
  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: on-macos
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: brew install postgresql@18
      - name: Run the README's example
        run: cargo run --locked -p synod-examples --bin order_inventory
      - name: Run the Python SDK's tests against `synod dev --postgres`
        run: |
          cargo build --locked --bin synod
          export SYNOD_BINARY=$PWD/target/debug/synod
          cd participant/sdk/python
          pip install --no-deps --requirement tests/requirements.txt .
          pytest

  integration:
    strategy:
      fail-fast: false
      matrix:
        # A test in tests/repository checks that this lists every member.
        member:
          - browser
          - compose
          - deploy
          - kafka
          - libraries
          - macos
          - mariadb
          - mixed-shop
          - mysql-8
          - mysql-9
          - newer-mariadb
          - nginx
          - opentelemetry
          - pgbouncer
          - production
          - prometheus
          - rabbitmq
          - release
          - sdk-go
          - sdk-harness
          - sdk-java
          - sdk-python
          - sdk-typescript
          - tutorial
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.member }}
      - name: Restore the other languages' packages
        uses: actions/cache@v4
        with:
          path: |
            ~/.cache/go-build
            ~/.cache/pip
            ~/.m2/repository
            ~/.npm
            ~/go/pkg/mod
          key: ${{ matrix.member }}-${{ hashFiles('tests/install.sh', '**/go.sum', '**/package-lock.json', '**/pom.xml', '**/requirements.txt') }}
      - run: ./tests/run --integration ${{ matrix.member }}
