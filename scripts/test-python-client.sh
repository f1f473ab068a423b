#!/bin/sh
# The tests of clients/python, against fakes and against bin/kvctrld.
set -eu
cd "$(dirname "$0")/.."
scripts/need-python-tools.sh || { echo "skipping the tests of clients/python because the Python tools are not installed" >&2; exit 0; }
export PYTHONPATH="$PWD/clients/python/src"
cd clients/python/tests
exec ../../../.interop/lint/bin/python -m unittest -q "$@"
