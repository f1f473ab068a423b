#!/bin/sh
# test.sh TIER [FLAG...]: runs the tests of the tier basic, gate or nightly, and passes the flags to go test. With RACE=1,
# it runs those that the tier checks with the race detector. A failure does not stop the run, and the last lines list all
# failures. contributing/testing.md describes the tiers.
set -euf
cd "$(dirname "$0")/.."
tier=$1
shift
flags=$*
race=
[ "${RACE:-}" != 1 ] || race=-race
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

e2e=./tests/e2e

# try NAME COMMAND... runs a command, and tells the report if it fails.
try() {
	echo "== $1"
	(shift && "$@" 2>&1) || printf '\nFAILED: %s\n' "$1"
}

# go_tests 'SELECTION' FLAG... runs the tier's tests in the directories that tests/internal/tiers selects. make lint runs vet.
# shellcheck disable=SC2086
go_tests() {
	arguments=$("$dir/tiers" $race $1) || return
	shift
	[ -z "$arguments" ] || go test $arguments $race -json -vet=off -timeout 90m "$@" $flags
}

python_tests() { cd "$1" && python3 -m unittest -q; }

# With the default of 100, garbage collection takes up to a third of the time of the compiler and of the tests.
unit_tests() (export GOGC=400 && go_tests "$@" -parallel 8)

basic_tier() { try "unit tests and real replicas" unit_tests "basic ." -p 4; }

# The end-to-end tests of the slower tiers run in real time, so they do not share the cores with simulations.
slower_tier() {
	try "unit tests and simulations" unit_tests "-except $e2e $tier ." -p 3
	try "end-to-end and browser tests" go_tests "$tier $e2e" -parallel 4
	[ -z "$race" ] || return 0
	try "Python tests of bench" python_tests bench
	try "Python tests of interop" python_tests interop
	try "tests of the Python client" scripts/test-python-client.sh
	try "tests of the engine plugin" scripts/test-engine-plugin.sh
}

export LONG_TESTS=
# Without the tag nosim, go test compiles the coordinator again for the cluster simulations that use it.
case $tier$race in
basic) run=basic_tier flags="-tags nosim $flags" ;;
gate-race) run=slower_tier flags="-tags nosim -gcflags=all=-dwarf=false $flags" ;;
gate | nightly-race) run=slower_tier ;;
nightly) run=slower_tier LONG_TESTS=1 ;;
*)
	echo "error: TIER must be basic, gate or nightly, and RACE=1 needs one of the last two" >&2
	exit 2
	;;
esac
go build -buildvcs=false -ldflags=-w -o "$dir" ./tests/internal/tiers ./tests/internal/report
$run | "$dir/report"
