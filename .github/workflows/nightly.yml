# Runs the nightly stages of .ci/run. The deterministic simulation uses seeds that no earlier run has used, and a failure
# prints the command that replays it. Only .ci/run all runs the stages that need cgroup v1 or an idle machine.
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
        stage:
          - test TIER=nightly
          - test TIER=nightly RACE=1
          - vulncheck
          - sim-planners
          - sim-commands
          - fuzz
          - openapi
          - kafka
          - interop TIER=nightly
          - interop-plugin
          - interop-routers
          - interop-llmd
          - interop-kubernetes PART=manifests
          - acceptance
          - acceptance PART=recovery
        # Each pair of vLLM and LMCache takes up to 10 GB, so it gets a runner of its own.
        include:
          - {stage: interop-vllm, pair: "0.32"}
          - {stage: interop-vllm, pair: "0.33"}
          - {stage: interop-vllm, pair: "0.33-lmcache-0.6"}
          - {stage: interop-vllm, pair: "0.36"}
    runs-on: ubuntu-24.04
    # The stages have shorter limits of their own, which say what hung.
    timeout-minutes: ${{ matrix.pair && 300 || 180 }}
    container:
      image: golang:1.27-bookworm
      # The tests create network namespaces and start systemd, which needs a privileged container. The init process
      # reaps the children of the processes that the tests kill. Their data is in /dev/shm and /tmp, which by default
      # are too small and an overlay.
      options: --privileged --init --shm-size 4g --volume /tmp --volume /usr/local/lib/android:/unused
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests build earlier releases from the history.
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - name: Let uv link LMCache's 6 GB instead of copying them
        run: echo "UV_CACHE_DIR=$PWD/.interop/uv-cache" >>"$GITHUB_ENV"
      - name: Install micromamba, which provides the Kubernetes test tools
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python for the tests, and Debian's for the engines
        run: |
          scripts/apt-install.sh "the engines" python3 python3-venv
          micromamba create --yes --quiet --prefix /opt/python --channel conda-forge "python=$(cat .python-version)"
          ln -s /opt/python/bin/python3 /usr/local/bin/
      - name: Make room for vLLM by deleting the runner's Android SDK
        if: matrix.pair
        run: find /unused -mindepth 1 -delete
      - name: Check out production-stack at the commit that docs/in-process.md names
        if: matrix.pair
        uses: actions/checkout@v5
        with:
          repository: vllm-project/production-stack
          ref: 405a2fa79992754d31f754c31b1eabb7183a540e
          path: .interop/production-stack-source
          fetch-depth: 0 # Its version comes from the tags.
          persist-credentials: false
      - name: Install Python 3.12, which production-stack needs
        if: matrix.pair
        run: |
          micromamba create --yes --quiet --prefix /opt/python3.12 --channel conda-forge python=3.12
          ln -s /opt/python3.12/bin/python3.12 /usr/local/bin/
          echo "PRODUCTION_STACK=$PWD/.interop/production-stack-source" >>"$GITHUB_ENV"
      - run: FIRST=$((GITHUB_RUN_NUMBER * 10000)) .ci/run '${{ matrix.stage }}'
        env:
          PAIR: ${{ matrix.pair }}
      - name: Collect the logs and the fuzzers' failing inputs
        if: failure() || cancelled()
        run: |
          {
            find /tmp -path '/tmp/kvctrl-*' -type f -size -50M -print0
            git ls-files -z --others -- '*/testdata/fuzz/*' ':!.interop'
          } | tar -czf failure.tar.gz --ignore-failed-read --null --files-from -
      - uses: actions/upload-artifact@v4
        if: failure() || cancelled()
        with:
          name: ${{ matrix.stage }}${{ matrix.pair }}
          path: failure.tar.gz
          retention-days: 14

  # These stages use the runner's Docker engine, whose published ports a job in a container cannot reach.
  docker:
    strategy:
      matrix:
        stage:
          - interop-compose
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/run '${{ matrix.stage }}'
