# Runs the gate, .ci/run, for every pull request and every push to main. The release workflow calls it for tags.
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
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: golang:1.27-bookworm
      # The tests create network namespaces, which needs a privileged container. The init process reaps the children
      # of the processes that the tests kill. Their data is in /dev/shm and /tmp, which by default are too small and an
      # overlay.
      options: --privileged --init --shm-size 4g --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests take earlier releases from the history.
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - name: Let uv link LMCache's 6 GB instead of copying them
        run: echo "UV_CACHE_DIR=$PWD/.interop/uv-cache" >>"$GITHUB_ENV"
      - name: Install micromamba, which provides Python and rclone
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python for the tests, and Debian's for the engines
        run: |
          scripts/apt-install.sh "the engines and the caches" python3 python3-venv zstd
          micromamba create --yes --quiet --prefix /opt/python --channel conda-forge "python=$(cat .python-version)"
          ln -s /opt/python/bin/python3 /usr/local/bin/
      # A cache is never updated, so this key changes with each commit, and the newest cache is restored.
      - name: Cache Go's modules and builds, and the linters' results
        uses: actions/cache@v5
        with:
          path: |
            /go/pkg/mod
            ~/.cache/go-build
            ~/.cache/staticcheck
          key: go-${{ hashFiles('go.sum') }}-${{ github.sha }}
          restore-keys: go-${{ hashFiles('go.sum') }}-
      - name: Cache LMCache and the Python tools
        uses: actions/cache@v5
        with:
          path: |
            .interop/*
            !.interop/uv-cache
          key: interop-${{ hashFiles('.python-version', 'interop/release.py', 'scripts/*.sh') }}
      - run: .ci/run
