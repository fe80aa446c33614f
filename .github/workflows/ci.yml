# Runs these for every change: .ci/run, `make test` as a new user runs it, `make test-full` on arm64,
# the sanitizers, and the tests of the bindings and of the client on a Mac.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
        with:
          python: ${{ matrix.python }}
      - run: sudo env "PATH=$PATH" bash .ci/run     # a power cut needs root

  # Without the set-up action, it shows that `make test` installs all that it needs but Python.
  smoke:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make test ARGS=--no-skips

  # arm64 orders memory accesses less strictly than x86-64, which matters to the memtable.
  # This job also shows that the tests pass without root.
  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - run: KVNODE_REQUIRE_ETCD=1 make test-full

  sanitizers:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - run: >-
          make test-slow ARGS="--no-skips -n 2
          tests/faults/test_sanitized.py tests/faults/test_thread_sanitizer.py"

  bindings:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - run: make test-clients ARGS="--no-skips tests/ecosystem/test_bindings.py"

  # These machines can't run containers, so etcd stands in for the node.
  mac-client:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: brew install libnghttp2 etcd
      - run: pip install '.[bench,import,render,ui]' pytest
      - name: test the installed package
        working-directory: ${{ runner.temp }}
        run: |
          etcd > etcd.log 2>&1 &
          curl --fail --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:2379/readyz
          cp "$GITHUB_WORKSPACE/tests/integration/client/installed_client.py" .
          pytest installed_client.py --kvnode-url http://127.0.0.1:2379
