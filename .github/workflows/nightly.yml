# Runs the nightly stages of .ci/run. The deterministic simulation uses seeds that no earlier run has used, and a failure
# prints the command that replays it. GitHub's runners lack cgroup v1, so only .ci/run all tests real kubelets.
name: nightly
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  stages:
    strategy:
      fail-fast: false
      matrix:
        stages:
          - test-race-all
          - test-long-all
          - sim-planners
          - sim-purges
          - sim-layouts
          - sim-commands
          - fuzz
          - openapi kafka
          - interop
          - interop-routers interop-llmd
          - interop-manifests
          - interop-stores
          - interop-restarts
          - interop-drains
          - acceptance-recovery
          - interop-plugin
          - interop-vllm
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: golang:1.26-bookworm
      # The tests create network namespaces and start systemd, which needs a privileged container. The init process
      # reaps the children of the processes that the tests kill. Their data is in /dev/shm and /tmp, which by default
      # are too small and an overlay.
      options: --privileged --init --shm-size 4g --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests build earlier releases from the history.
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - name: Let uv link LMCache's 6 GB instead of copying them
        run: echo "UV_CACHE_DIR=$PWD/.interop/uv-cache" >>"$GITHUB_ENV"
      - name: Install Python
        run: scripts/need-python.sh
      - name: Install micromamba, which provides the Kubernetes test tools
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: FIRST=$((GITHUB_RUN_NUMBER * 10000)) .ci/run ${{ matrix.stages }}

  # These stages use the runner's Docker engine, whose published ports a job in a container cannot reach.
  docker:
    strategy:
      matrix:
        stages:
          - interop-compose
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/run ${{ matrix.stages }}
