#!/bin/sh
# Makes sure that there is a Python, 3.10 or newer, that can make virtual environments:
# for the unit tests of bench and interop, and to check their sources. On Debian and
# Ubuntu it is installed; elsewhere this says what to install.
set -eu

have() { python3 -c 'import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 10))' 2>/dev/null; }

have && exit 0
"$(dirname "$0")/apt-install.sh" "the tests of bench and interop" python3 python3-venv || [ $? = 3 ]
have && exit 0
cat >&2 <<TEXT
The tests need Python 3.10 or newer with the venv module, and the automatic installation failed. Found: $(python3 --version 2>/dev/null || echo none).
Install it, check that python3 is in your PATH, and try again:
  Debian, Ubuntu apt-get install python3 python3-venv
  Fedora, RHEL   dnf install python3
  Arch           pacman -S python
  Alpine         apk add python3
  macOS          brew install python3
TEXT
exit 1
