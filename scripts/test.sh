#!/bin/sh
# test.sh TIER [FLAG...]: runs one tier of the tests, and passes the flags to go test. A failure does not stop the run,
# and the last lines list all failures. CONTRIBUTING.md describes the tiers.
set -eu
cd "$(dirname "$0")/.."
tier=$1
shift
flags=$*
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

e2e=./tests/e2e
planner_simulation=./coordinator/internal/simulation

# With the default of 100, garbage collection takes up to a third of the time of the compiler and of the tests.
test_gogc=400

# The race tier runs these end-to-end tests, and these simulations of the cluster.
race_e2e='^Test(Coordinator|Crash|Purge|Relay|Router|Scan)_|^TestVectors$'
race_simulations='^TestSim_(PartitionAndHeal|JoinAndLeaveUnderLoad|SnapshotInstall|LeaderChangesUnderLoad|Everything|CorruptedReplicaIsRepaired)$'

# The tests of these packages mostly drive whole replicas, or large data, from one goroutine. With the race detector they
# would take half an hour, so the race tier runs only their test files that start goroutines.
race_selective='./coordinator/api ./cmd/kvctrld/internal/cli ./coordinator/internal/prefixstore'

# packages_except PACKAGE... prints the other packages that have tests.
packages_except() {
	go list -e -f '{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}' ./... | sed "s|^$(go list -m)|.|" |
		grep -v -x -F "$(printf '%s\n' "$@")"
}

# The tests of these packages start whole replicas, so they depend on nearly everything, and take a minute together.
replica_tests='./cluster ./coordinator/api ./cmd/kvctrld/internal/cli'

# untouched_replica_tests prints those that have no uncommitted change, or nothing if the whole tree has none.
untouched_replica_tests() {
	[ -n "$(git status --porcelain 2>/dev/null)" ] || return 0
	for package in $replica_tests; do
		[ -n "$(git status --porcelain -- "$package")" ] || echo "$package"
	done
}

# tests_in FILE... prints a pattern that matches the tests in these files, and packages_of FILE... their packages.
tests_in() { echo "^($(sed -n 's/^func \(Test[A-Za-z0-9_]*\)(.*/\1/p' "$@" </dev/null | paste -s -d '|' -))\$"; }
packages_of() { for file; do dirname "$file"; done | sort -u; }

# with_goroutines FILE... prints the files that start a goroutine, or let net/http start one.
with_goroutines() { grep -l -E '^[[:space:]]*go [A-Za-z_]|\.Go\(|AfterFunc\(|"net/http"' "$@" </dev/null || true; }
with_go_statements() { grep -l -E '^[[:space:]]*go [A-Za-z_]|\.Go\(' "$@" </dev/null || true; }

# step NAME COMMAND... runs a command and records whether it failed.
step() {
	name=$1
	shift
	{ "$@" 2>&1 || echo "$name" >>"$dir/failed"; } | tee -a "$dir/output"
}

# gotest NAME 'PACKAGE...' FLAG... runs go test as a step. make test and make lint run vet separately.
gotest() {
	name=$1 packages=$2
	shift 2
	# shellcheck disable=SC2086
	step "$name" scripts/go-test.sh "$packages" -vet=off -timeout 60m "$@" $flags
}

check_format() { make -s --no-print-directory format; }
python_tests() { (cd "$1" && python3 -m unittest -q); }

# race_tier selects packages and tests by where goroutines start.
race_tier() {
	concurrent='' tests=''
	for package in $(packages_except $e2e $planner_simulation); do
		files=$(with_goroutines "$package"/*.go)
		if echo " $race_selective " | grep -q -F " $package "; then
			tests="$tests $(with_go_statements "$package"/*_test.go)"
		elif echo "$files" | grep -q -v -e '_test\.go$' -e '^$'; then
			concurrent="$concurrent $package"
		else
			tests="$tests $files"
		fi
	done
	gotest "packages that start goroutines" "$concurrent" -short -race -p 3 -skip '^TestSim_'
	# Of the other packages, some tests are concurrent.
	# shellcheck disable=SC2086
	gotest "concurrent tests of other packages" "$(packages_of $tests)" -short -race -run "$(tests_in $tests)"
	gotest "cluster simulations" ./cluster -short -race -run "$race_simulations"
	gotest "end-to-end tests" $e2e -short -race -run "$race_e2e"
}

case $tier in
unit)
	step gofmt check_format
	export GOGC=$test_gogc
	untouched=$(untouched_replica_tests)
	# shellcheck disable=SC2086
	gotest "unit tests" "$(packages_except $e2e $planner_simulation $untouched)" -short -p 4 -parallel 8 \
		-skip '^TestSim_'
	# shellcheck disable=SC2086
	[ -z "$untouched" ] || echo "left to make test, because you have not edited them:" $untouched
	;;
short)
	# The end-to-end and browser tests mostly wait, so they run beside the others. go test prints the results in
	# the order of the packages, which would hide all progress if they came first in one command.
	gotest "end-to-end and browser tests" $e2e -short -skip '^TestCluster_' >"$dir/background" &
	export GOGC=$test_gogc
	gotest "unit tests and simulations" "$(packages_except $e2e)" -short -p 3 -parallel 8
	step gofmt check_format
	step "go vet" go vet ./...
	step "Python tests of bench" python_tests bench
	step "Python tests of interop" python_tests interop
	step "tests of the Python client" scripts/test-python-client.sh
	echo "waiting for the end-to-end and browser tests"
	wait
	cat "$dir/background"
	;;
long)
	# A file is selected if -short skips one of its tests. End-to-end tests also leave out steps under -short.
	skipped=$(for package in $(packages_except $e2e); do
		awk 'short && /[[:space:]]t\.Skip/ { print FILENAME } { short = /testing\.Short\(\)/ }' "$package"/*_test.go
	done | sort -u)
	# shellcheck disable=SC2086
	[ -z "$skipped" ] || gotest "tests that -short skips" "$(packages_of $skipped)" -run "$(tests_in $skipped)"
	# shellcheck disable=SC2046
	gotest "end-to-end tests" $e2e -run "^TestCluster_|$(tests_in $(grep -l 'testing\.Short()' $e2e/*_test.go))"
	;;
long-all)
	gotest "unit tests and simulations" "$(packages_except $e2e)"
	;;
race)
	race_tier
	;;
race-all)
	gotest "unit tests and simulations" "$(packages_except $e2e $planner_simulation)" -short -race -p 4
	gotest "end-to-end tests" $e2e -short -race -skip '^Test(Cluster|Page)_'
	;;
*)
	echo "unknown tier: $tier" >&2
	exit 2
	;;
esac

[ -e "$dir/failed" ] || exit 0
printf '\nFailures:\n'
grep -E '^(--- FAIL|FAIL[[:space:]]|FAIL: |ERROR: )' "$dir/output" || true
sed 's/^/FAILED: /' "$dir/failed"
exit 1
