#!/bin/sh
# test-times.sh [FLAG...] PACKAGE...: runs the short form of the tests, and lists the 30 slowest with their wall time.
set -eu
cd "$(dirname "$0")/.."
go test -short -vet=off -count=1 -timeout 60m -json "$@" |
	sed -n 's|.*"Action":"\([a-z]*\)","Package":"\([^"]*\)","Test":"\([^"/]*\)","Elapsed":\([0-9.]*\).*|\4 \1 \2 \3|p' |
	sed "s|$(go list -m)/||" | sort -rn | awk 'NR <= 30 { printf "%7.1f s  %s  %s %s\n", $1, $2, $3, $4 }'
