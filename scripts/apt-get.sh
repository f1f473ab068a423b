#!/bin/sh
# apt-get.sh ARGUMENT...: runs apt-get, and waits if another process holds one of its locks, as unattended-upgrades does
# after a boot. It prints the output of apt-get to standard output, and exits with 75 if the lock is still held after
# half an hour.
#
# apt-get's own option DPkg::Lock::Timeout does not cover the locks of the package lists and the download cache.
set -eu
export LC_ALL=C DEBIAN_FRONTEND=noninteractive
deadline=$(($(date +%s) + 1800))
announced=
while :; do
	code=0
	output=$(apt-get "$@" 2>&1) || code=$?
	lock=$(echo "$output" | sed -n 's/^E: Could not get lock //p' | head -n 1)
	[ "$code" != 0 ] && [ -n "$lock" ] || break
	if [ "$(date +%s)" -ge "$deadline" ]; then
		code=75
		break
	fi
	[ "$lock" = "$announced" ] || echo "waiting for apt's lock $lock" >&2
	announced=$lock
	sleep 2
done
echo "$output"
exit "$code"
