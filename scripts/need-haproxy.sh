#!/bin/sh
# Makes sure that HAProxy is there, which the tests of deploy/haproxy.cfg start. On
# Debian and Ubuntu it is installed; elsewhere those tests are skipped, and say so.
set -eu

[ -x /usr/sbin/haproxy ] && exit 0
command -v haproxy >/dev/null 2>&1 && exit 0
"$(dirname "$0")/apt-install.sh" "the tests of deploy/haproxy.cfg" haproxy ||
	"$(dirname "$0")/skip.sh" HAProxy "the tests of deploy/haproxy.cfg"
