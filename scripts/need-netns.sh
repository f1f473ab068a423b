#!/bin/sh
# Makes sure that ip and iptables are there, with which the cluster tests cut networks
# between replicas. On Debian and Ubuntu, as root, they are installed; elsewhere those
# tests are skipped, and say so.
set -eu

PATH=$PATH:/usr/sbin:/sbin
missing=
command -v ip >/dev/null 2>&1 || missing="$missing iproute2"
command -v iptables >/dev/null 2>&1 || missing="$missing iptables"
[ -n "$missing" ] || exit 0
# shellcheck disable=SC2086 # one word a package
[ "$(id -u)" = 0 ] && "$(dirname "$0")/apt-install.sh" "the network partition tests" $missing && exit 0
"$(dirname "$0")/skip.sh" "${missing# }" "the network partition tests"
