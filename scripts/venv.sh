#!/bin/sh
# venv.sh NAME PACKAGE...: makes sure that .interop/NAME is a virtual environment with these
# Python packages. It is installed once for each version of Python. PYTHON names another program than python3.
set -eu
cd "$(dirname "$0")/.."
venv=.interop/$1
shift
python=${PYTHON:-python3}
[ "$(cat "$venv/installed" 2>/dev/null)" = "$*" ] && [ "$("$venv/bin/python" -V)" = "$("$python" -V)" ] && exit 0
echo "installing $* into $venv (first run only)"
rm -rf "$venv"
"$python" -c 'import ensurepip' 2>/dev/null || scripts/apt-install.sh "$*" python3 python3-venv || [ $? = 3 ]
"$python" -m venv "$venv"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-input "$@" || {
	echo "error: cannot install $*; check that the package index is reachable" >&2
	exit 1
}
echo "$*" >"$venv/installed"
