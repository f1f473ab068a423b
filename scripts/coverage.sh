#!/bin/sh
# Prints the statement coverage of the packages that kvctrld is built from, by the tests of make test and then with those
# of the gate. A statement counts if any test executes it. The end-to-end and browser tests do not count, because they
# run kvctrld as a separate process.
set -euf
cd "$(dirname "$0")/.."
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

product=$(go list -deps ./cmd/kvctrld | grep "^$(go list -m)/" | paste -s -d , -)
mkdir "$dir/counters"
code=0
for tier in basic gate; do
	arguments=$(go run ./tests/internal/tiers -except tests/e2e $tier .)
	# shellcheck disable=SC2086
	GOGC=400 go test $arguments -vet=off -count=1 -timeout 60m -coverpkg "$product" -args -test.gocoverdir="$dir/counters" \
		>"$dir/output" 2>&1 || {
		code=1
		grep -v '^ok ' "$dir/output" | cut -c -200 >&2
		echo "some tests failed, so the figure may be too low" >&2
	}

	# Each line of the profile is a block of code, its number of statements, and whether it ran.
	go tool covdata textfmt -i "$dir/counters" -o "$dir/profile"
	awk -v tier=$tier 'NR > 1 { statements[$1] = $2; ran[$1] += $3 }
		END {
			for (block in statements) { total += statements[block]; if (ran[block]) covered += statements[block] }
			printf "%s: %.2f%% (%d of %d statements)\n", tier, 100 * covered / total, covered, total
		}' "$dir/profile"
done
exit "$code"
