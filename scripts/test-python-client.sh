#!/bin/sh
# The tests of clients/python, against fakes and against bin/kvctrld.
set -eu
cd "$(dirname "$0")/.."
scripts/need-python-tools.sh || exec scripts/skip.sh httpx "the tests of clients/python"
export PYTHONPATH="$PWD/clients/python/src"
python=$PWD/.interop/lint/bin/python
cd clients/python/tests
exec "$python" -m unittest -q "$@"
