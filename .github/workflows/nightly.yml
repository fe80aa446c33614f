# Runs every slow test and every test of a client once a night, in shards. The tests run as root,
# because power cuts and network faults need it. sudo drops the environment, so each step sets
# KVNODE_REQUIRE_ETCD itself. Without it, a failed build of etcd would skip the comparisons.
name: Nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # It fails if a package in uv.lock has a known vulnerability. SECURITY.md says what it can't see.
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: pipx run uv audit --locked

  shard:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        shard: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0  # a test builds the last release
      - uses: ./.github/actions/set-up
      - name: slow tests
        run: >-
          sudo env "PATH=$PATH" KVNODE_REQUIRE_ETCD=1
          .venv/bin/python -m tools.slow_slice "$GITHUB_SHA" --minutes 270
          --shard ${{ strategy.job-index }} --shards ${{ strategy.job-total }}
      - name: new random inputs
        if: ${{ !cancelled() }}
        run: sudo env "PATH=$PATH" KVNODE_REQUIRE_ETCD=1 make explore

  upstream:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - run: sudo env "PATH=$PATH" make test-upstream
      - uses: actions/upload-artifact@v7
        if: ${{ failure() }}
        with:
          name: upstream-logs
          path: build/upstream/kvnode/*/*.log

  deploy:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - run: sudo env "PATH=$PATH" KVNODE_REQUIRE_ETCD=1 make test-deploy
