# Runs the deterministic simulation every night, with seeds that no earlier run has used. A failure prints its seed,
# and `make sim-planners REPLAY=SEED` or `make sim-purges REPLAY=SEED` repeats it.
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
