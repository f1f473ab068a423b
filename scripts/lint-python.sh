#!/bin/sh
# Checks the Python sources with ruff and mypy, as the pyproject.toml files say.
set -eu
cd "$(dirname "$0")/.."
scripts/need-python-tools.sh || { echo "error: cannot lint the Python sources because the lint tools are not installed" >&2; exit 1; }
venv=$PWD/.interop/lint
$venv/bin/ruff check --quiet
$venv/bin/mypy --no-error-summary
$venv/bin/mypy --no-error-summary --python-version 3.10 deploy/kubernetes/lmcache-operator/drain-hook.py
for project in clients/python clients/lmcache-plugin; do
	(cd $project && $venv/bin/mypy --no-error-summary)
done
