# Runs the tests that are too slow for every change. The deterministic simulation mostly uses seeds that no earlier run
# has used. A failure prints its seed, and `make sim-planners REPLAY=SEED` or `make sim-purges REPLAY=SEED` repeats it.
name: nightly
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: golang:1.26-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: make sim-planners SEEDS=30000 FIRST=$((GITHUB_RUN_NUMBER * 30000))
      - run: make sim-purges SEEDS=5000 FIRST=$((GITHUB_RUN_NUMBER * 5000))
        if: ${{ !cancelled() }}
      - run: make sim-layouts SEEDS=10000 FIRST=$((GITHUB_RUN_NUMBER * 10000))
        if: ${{ !cancelled() }}
  stages:
    strategy:
      fail-fast: false
      matrix:
        stages:
          - test-race-all
          - test-long-all
          - interop
          - interop-restarts
          - interop-drains
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: golang:1.26-bookworm
      # The tests create network namespaces and start systemd, which needs a privileged container. The init process
      # reaps the children of the processes that the tests kill.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests build earlier releases from the history.
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - name: Install Python
        run: scripts/need-python.sh
      - name: Install micromamba, which provides the Kubernetes test tools
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${{ matrix.stages }}
