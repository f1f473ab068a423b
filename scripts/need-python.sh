#!/bin/sh
# Checks that python3 is at least the version in .python-version, and can create virtual environments. The tests in bench
# and interop need that, and so do the linters.
set -eu
wanted=$(cat "$(dirname "$0")/../.python-version")

python3 -c "import ensurepip, sys; sys.exit(sys.version_info < ($(echo "$wanted" | tr . ,)))" 2>/dev/null && exit 0
cat >&2 <<TEXT
The tests need Python $wanted or later with the venv module. Found: $(python3 --version 2>/dev/null || echo none).
Install it in one of these ways, check that its python3 comes first in your PATH, and try again:
  pyenv install $wanted
  uv python install --default $wanted
TEXT
exit 1
