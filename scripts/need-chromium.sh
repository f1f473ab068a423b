#!/bin/sh
# Makes sure that Chromium is there, in which the web UI tests look at it. On Debian
# it is installed without its windows, which starts in a third of the time; elsewhere those tests
# are skipped, and say so.
set -eu

for name in chromium-headless-shell chromium chromium-browser google-chrome; do
	command -v "$name" >/dev/null 2>&1 && exit 0
done
install() { "$(dirname "$0")/apt-install.sh" "the web UI tests" "$1"; }
install chromium-headless-shell && exit 0
[ $? != 3 ] && install chromium && exit 0
"$(dirname "$0")/skip.sh" Chromium "the web UI tests"
