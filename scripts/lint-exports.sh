#!/bin/sh
# lint-exports.sh APIDIFF: every exported Go identifier of each release is still there, and of the same type.
# testdata/released/changed.txt has the differences that harm nobody.
set -eu
cd "$(dirname "$0")/.."
log=$(mktemp)
trap 'rm -f "$log"' EXIT
for release in testdata/released/*/api.export; do
	broken=$(go run "$1" -m -incompatible "$release" github.com/kvctrl/kvctrl 2>"$log") || {
		cat "$log" >&2
		exit 1
	}
	broken=$(echo "$broken" | grep -v -x -F -f testdata/released/changed.txt || true)
	if [ -n "$broken" ]; then
		echo "incompatible Go API changes since $(basename "$(dirname "$release")"):"
		echo "$broken"
		exit 1
	fi
done
