# Runs the stages of .ci/run in parallel for every pull request and every push to main. The release workflow calls it
# for tags.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        stages:
          - test
          - test-all
          - lint vulncheck
          - test-race
          - test-long
          - interop-controller
          - interop-coordinator
          - acceptance
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: golang:1.27-bookworm
      # The tests create network namespaces and start systemd, which needs a privileged container. The init process
      # reaps the children of the processes that the tests kill. Their data is in /dev/shm and /tmp, which by default
      # are too small and an overlay.
      options: --privileged --init --shm-size 4g --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests take earlier releases from the history.
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - name: Let uv link LMCache's 6 GB instead of copying them
        run: echo "UV_CACHE_DIR=$PWD/.interop/uv-cache" >>"$GITHUB_ENV"
      - name: Install micromamba, which provides rclone and Valkey
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python for the tests, and Debian's for the engines
        run: |
          scripts/apt-install.sh "the engines" python3 python3-venv
          micromamba create --yes --quiet --prefix /opt/python --channel conda-forge "python=$(cat .python-version)"
          ln -s /opt/python/bin/python3 /usr/local/bin/
      - run: .ci/run ${{ matrix.stages }}
