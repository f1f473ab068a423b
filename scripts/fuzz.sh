#!/bin/sh
# Runs every fuzz target for the given time, and ends with a list of those that failed. A failing input is kept under
# testdata/fuzz; seeds from the recorded frames stand in the tests. The minimizing of merely interesting inputs is cut
# short: it would take most of the time.
set -eu
cd "$(dirname "$0")/.."
time=${1:-60s}
failed=$(mktemp)
trap 'rm -f "$failed"' EXIT

grep -r -o --include='*_test.go' --exclude-dir='.?*' '^func Fuzz[A-Za-z0-9_]*' . | sort | while IFS=': ' read -r file _ target; do
	dir=$(dirname "$file")
	echo "fuzz $dir $target $time"
	go test -run '^$' -fuzz "^$target\$" -fuzztime "$time" -fuzzminimizetime 20x "$dir" </dev/null ||
		echo "FAILED: $dir $target" >>"$failed"
done
cat "$failed"
[ ! -s "$failed" ]
