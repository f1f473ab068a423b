#!/bin/sh
# apt-install.sh WHAT-FOR PACKAGE...: installs Debian packages, and shows the output of apt-get only if it fails.
# It exits with 3 if there is no apt-get, or if the user may not run it.
set -eu

what_for=$1
shift
command -v apt-get >/dev/null 2>&1 || exit 3
echo "installing $* with apt-get (needed for $what_for)"
sudo=
if [ "$(id -u)" != 0 ]; then
	command -v sudo >/dev/null 2>&1 || exit 3
	sudo true || exit 3
	sudo=sudo
fi
log=$(mktemp)
trap 'rm -f "$log"' EXIT
apt() { $sudo "$(dirname "$0")/apt-get.sh" "$@" >"$log"; }
install() { apt install -y --no-install-recommends "$@"; }
code=0
install "$@" || code=$?
# A machine that was just set up has no package lists yet. Code 75 means that apt is locked, which an update cannot fix.
if [ "$code" != 0 ] && [ "$code" != 75 ]; then
	code=0
	{ apt update && install "$@"; } || code=$?
fi
if [ "$code" != 0 ]; then
	tail -n 5 "$log" >&2
	echo "error: apt-get could not install $*; see its output above" >&2
	exit 1
fi
