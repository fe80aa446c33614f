# Compares kvnode with etcd on GitHub's machines, which have more cores than the one that gave the
# published figures. Start it by hand. It fails if a row misses its goal, but keeps the results.
name: Benchmarks

on:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  bench:
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - name: make bench, as root for the emulated zones
        shell: bash  # with pipefail
        run: |
          mkdir -p build/bench
          sudo env "PATH=$PATH" make bench 2>&1 | tee build/bench/output.md
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v7
        with:
          name: benchmarks-${{ runner.arch }}
          path: |
            build/bench/output.md
            build/bench/*.json
