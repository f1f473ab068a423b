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
install() { $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$@" >"$log" 2>&1; }
# A machine that was just set up has no package lists yet.
if ! install "$@" && ! { $sudo apt-get update >"$log" 2>&1 && install "$@"; }; then
	tail -n 5 "$log" >&2
	echo "error: apt-get could not install $*; see its output above" >&2
	exit 1
fi
