#!/bin/sh
# Runs the tests of clients/lmcache-plugin that need no LMCache.
set -eu
cd "$(dirname "$0")/.."
scripts/need-python-tools.sh || exec scripts/skip.sh flit_core "the tests of clients/lmcache-plugin"
cd clients/lmcache-plugin/tests
PYTHONPATH=../src exec ../../../.interop/lint/bin/python -m unittest -q "$@"
