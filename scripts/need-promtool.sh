#!/bin/sh
# Makes sure that promtool is there, which tests deploy/alerts.yml. On Debian and Ubuntu it
# is taken out of the package prometheus and put into bin: installing that package would
# start a Prometheus here. Elsewhere those tests are skipped, and say so.
set -eu
cd "$(dirname "$0")/.."

command -v promtool >/dev/null 2>&1 && exit 0
[ -x bin/promtool ] && exit 0
skip() {
	scripts/skip.sh promtool "the tests of deploy/alerts.yml"
	exit
}
command -v apt-get >/dev/null 2>&1 || skip

echo "downloading promtool with apt-get (needed for the tests of deploy/alerts.yml)"
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
chmod 755 "$dir" # apt-get downloads as a user of its own
fetch() { (cd "$dir" && apt-get download prometheus >log 2>&1); }
# A machine that was just set up has no package lists yet, and only root may fetch them.
if ! fetch; then
	sudo=
	[ "$(id -u)" = 0 ] || sudo=$(command -v sudo) || skip
	if ! { $sudo scripts/apt-get.sh update >"$dir/log" && fetch; }; then
		tail -n 5 "$dir/log" >&2
		skip
	fi
fi
dpkg-deb --fsys-tarfile "$dir"/prometheus_*.deb | tar -x -C "$dir" ./usr/bin/promtool
mkdir -p bin
mv "$dir/usr/bin/promtool" bin/
