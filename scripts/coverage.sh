#!/bin/sh
# coverage.sh [COMMIT]: prints the statement coverage of the packages that kvctrld is built from, in the working tree or
# at a commit. It runs the short form of the unit tests and the simulations, and counts a statement if any of them
# executes it. The end-to-end and browser tests do not count, because they run kvctrld as a separate process.
set -eu
cd "$(dirname "$0")/.."
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
if [ -n "${1-}" ]; then
	mkdir "$dir/source"
	git archive -o "$dir/source.tar" "$1"
	tar -x -f "$dir/source.tar" -C "$dir/source"
	cd "$dir/source"
fi

module=$(go list -m)
product=$(go list -deps ./cmd/kvctrld | grep "^$module/" | paste -s -d , -)
packages=$(go list -f '{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}' ./... | grep -v -e /internal/testutil/ -e /tests/)
mkdir "$dir/counters"
code=0
# shellcheck disable=SC2086
go test -short -vet=off -count=1 -timeout 60m -coverpkg "$product" $packages -args -test.gocoverdir="$dir/counters" \
	>"$dir/output" 2>&1 || code=$?
if [ "$code" != 0 ]; then
	grep -v '^ok ' "$dir/output" | cut -c -200 >&2
	echo "some tests failed, so the figure may be too low" >&2
fi

# Each line of the profile is a block of code, its number of statements, and whether it ran.
go tool covdata textfmt -i "$dir/counters" -o "$dir/profile"
awk 'NR > 1 { statements[$1] = $2; ran[$1] += $3 }
	END {
		for (block in statements) { total += statements[block]; if (ran[block]) covered += statements[block] }
		printf "coverage: %.2f%% (%d of %d statements)\n", 100 * covered / total, covered, total
	}' "$dir/profile"
exit "$code"
