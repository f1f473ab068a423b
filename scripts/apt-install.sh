#!/bin/sh
# apt-install.sh WHAT-FOR PACKAGE...: installs Debian packages, and shows apt-get's own
# words only if it fails. Exit code 3: there is no apt-get, or nobody may use it.
set -eu

what_for=$1
shift
command -v apt-get >/dev/null 2>&1 || exit 3
sudo=
if [ "$(id -u)" != 0 ]; then
	command -v sudo >/dev/null 2>&1 || exit 3
	sudo=sudo
fi
echo "installing $* with apt-get (needed for $what_for)"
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
