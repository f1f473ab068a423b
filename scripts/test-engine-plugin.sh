#!/bin/sh
# Runs the tests of clients/lmcache-plugin that need no LMCache.
set -eu
cd "$(dirname "$0")/.."
scripts/need-python-tools.sh || exec scripts/skip.sh flit_core "the tests of clients/lmcache-plugin"
python=$PWD/.interop/lint/bin/python
cd clients/lmcache-plugin/tests
PYTHONPATH=../src exec "$python" -m unittest -q "$@"
