name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: long
      - run: ./tests/run --long
      - name: Keep the plans of failed simulations
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: plans
          path: target/sim
          if-no-files-found: ignore

  # The Python SDK's guards rely on private interfaces, which a library's next release may change.
  newest-libraries:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: newest-libraries
      - run: SYNOD_TEST_NEWEST_LIBRARIES=1 ./tests/run --integration sdk-python:follows_the_rules

  # Otherwise these would first run for a release.
  artifacts:
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/release
          - >-
            docker build --file coordinator/deploy/Dockerfile --tag synod . && docker run synod --version &&
            docker run --entrypoint grep synod -q librdkafka/LICENSE /usr/share/doc/synod/THIRD-PARTY-NOTICES.txt
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: release
      - run: ${{ matrix.command }}
