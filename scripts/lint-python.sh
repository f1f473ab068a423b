#!/bin/sh
# Checks the Python sources with ruff and mypy, as pyproject.toml and clients/python say.
set -eu
cd "$(dirname "$0")/.."
scripts/need-python-tools.sh || { echo "error: cannot lint the Python sources because the lint tools are not installed" >&2; exit 1; }
venv=$PWD/.interop/lint
$venv/bin/ruff check --quiet
$venv/bin/mypy --no-error-summary
cd clients/python
$venv/bin/mypy --no-error-summary
