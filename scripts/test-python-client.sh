#!/bin/sh
# The tests of clients/python, against fakes and against bin/kvctrld. With LONG_TESTS=1, they also run with an older
# Python, such as routers have.
set -eu
cd "$(dirname "$0")/.."
scripts/need-python-tools.sh || exec scripts/skip.sh httpx "the tests of clients/python"
root=$PWD
run_tests() (cd clients/python/tests && PYTHONPATH=$root/clients/python/src exec "$root/.interop/$venv/bin/python" -m unittest -q "$@")

venv=lint
run_tests "$@"
[ "${LONG_TESTS:-}" = 1 ] || exit 0
older=$(cd interop && python3 -c 'import release; print(release.find_python((3, 10), "the test of the client"))')
venv=client
PYTHON=$older scripts/venv.sh $venv httpx==0.29.0
run_tests "$@"
