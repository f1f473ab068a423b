#!/bin/sh
# long-tests.sh [FLAG...]: runs the tests that `make test` shortens, or that the race detector excludes, with the given
# flags of go test. A test is selected if its file calls testing.Short or is not built with the race detector.
set -eu
cd "$(dirname "$0")/.."

# tests DIRECTORY... prints a pattern that matches the selected tests in these packages.
tests() {
	names=$(for dir; do selected "$dir"/*_test.go; done | xargs grep -ho '^func Test[A-Za-z0-9_]*' | sed 's/^func //')
	echo "$names" | paste -s -d '|'
}
selected() { grep -l -e 'testing\.Short()' -e '^//go:build.*!race' "$@" || true; }

e2e=./internal/testutil/e2e
# All of ./cluster runs, because its TestMain shortens every simulation. The browser tests never use the race detector.
packages=$(selected $(find . -name '*_test.go' -not -path './.*') | xargs -n1 dirname | sort -u |
	grep -v -x -e "$e2e" -e ./cluster -e ./internal/testutil/browser)

go test -vet=off -timeout 40m "$@" ./cluster
go test -vet=off -timeout 40m -run "^($(tests $packages))\$" "$@" $packages
go test -vet=off -timeout 40m -run "^($(tests $e2e)|TestCluster_.*)\$" "$@" $e2e
