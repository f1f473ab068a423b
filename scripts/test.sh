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

# After an edit in a planner, these packages take longer to compile than their tests spend in them, and go test compiles
# some of them once for each planner's tests. make check therefore compiles them without optimization.
unoptimized='./cmd/kvctrld/internal/app ./cmd/kvctrld/internal/cli ./cmd/kvctrld/internal/settings
	./cmd/kvctrld/internal/setup ./coordinator/api ./coordinator/heal ./coordinator/plane ./coordinator/servers
	./coordinator/internal/jobs ./coordinator/internal/storage/disks ./coordinator/internal/storage/evict
	./coordinator/internal/simulation'

# CI runs these long end-to-end tests for every change, and the others nightly.
long_e2e='^Test(Cluster|Backup)_|^Test(Coordinator_OneIsLeft|Upgrade_PreviousRelease)$'

# The race tier runs these end-to-end tests and simulations of the cluster.
race_e2e='^Test(Agent|Coordinator|Crash|Purge|Relay|Router|Scan)_|^TestVectors$'
race_simulations='^TestSim_(PartitionAndHeal|JoinAndLeaveUnderLoad|SnapshotInstall|LeaderChangesUnderLoad|Everything|CorruptedReplicaIsRepaired)$'

# The tasks of these planners are coroutines, which never run in parallel.
single_threaded="$planner_simulation ./coordinator/internal/jobs ./coordinator/internal/repair"

# The tests of this package start no replica, and mostly process large data on one goroutine. The race tier runs only
# those of its files that start goroutines.
race_selective=./coordinator/internal/prefixstore

# packages_except PACKAGE... prints the other packages that have tests.
packages_except() {
	go list -e -f '{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}' ./... | sed "s|^$(go list -m)|.|" |
		grep -v -x -F "$(printf '%s\n' "$@")"
}

# tests_in FILE... prints a pattern that matches the tests in these files, and packages_of FILE... their packages.
tests_in() { echo "^($(sed -n 's/^func \(Test[A-Za-z0-9_]*\)(.*/\1/p' "$@" </dev/null | paste -s -d '|' -))\$"; }
packages_of() { for file; do dirname "$file"; done | sort -u; }

# with_goroutines FILE... prints the files that start a goroutine, or let net/http start one.
with_goroutines() { grep -l -E '^[[:space:]]*go [A-Za-z_]|\.Go\(|AfterFunc\(|"net/http"' "$@" </dev/null || true; }
with_go_statements() { grep -l -E '^[[:space:]]*go [A-Za-z_]|\.Go\(' "$@" </dev/null || true; }

# starts_replicas PACKAGE reports whether the tests of a package create a Raft node.
starts_replicas() { grep -q -E 'cluster\.(New|Open)\(' "$1"/*_test.go; }

# step NAME COMMAND... runs a command and records whether it failed.
step() {
	name=$1
	shift
	{ "$@" 2>&1 || echo "$name" >>"$dir/failed"; } | tee -a "$dir/output"
}

# gotest NAME 'PACKAGE...' FLAG... runs go test as a step. make lint runs vet.
gotest() {
	name=$1 packages=$2
	shift 2
	# shellcheck disable=SC2086
	step "$name" scripts/go-test.sh "$packages" -vet=off -timeout 60m "$@" $flags
}

# report_tests 'PACKAGE...' FLAG... runs go test, and records the skipped tests.
report_tests() {
	packages=$1
	shift
	# shellcheck disable=SC2086
	{ go test $packages -json -vet=off -timeout 60m "$@" $flags 2>&1 || echo "go test" >>"$dir/failed"; } |
		python3 scripts/test_report.py | tee -a "$dir/output" | grep --line-buffered -v '^SKIP'
}

# list_skipped prints the skipped tests, grouped by their reason.
list_skipped() {
	printf '\nSkipped:\n'
	grep '^SKIP' "$dir/output" | sort -u | awk -F '\t' '$2 != reason { reason = $2; print "  " reason } { print "    " $3 }'
	echo "The race detector, the linters and the tests with real LMCache have their own targets; see make help."
}

# compile [FLAG...] PACKAGE... builds tests without linking or running them. Errors are reported when the tests run.
compile() { GOGC=$test_gogc go list -e -test -export "$@" >/dev/null; }

check_format() { make -s --no-print-directory format; }
python_tests() { (cd "$1" && python3 -m unittest -q); }

# race_tier selects packages and tests by where goroutines start.
race_tier() {
	concurrent='' tests=''
	for package in $(packages_except $e2e $single_threaded); do
		files=$(with_goroutines "$package"/*.go)
		if [ "$package" = "$race_selective" ]; then
			tests="$tests $(with_go_statements "$package"/*_test.go)"
		elif starts_replicas "$package" || echo "$files" | grep -q -v -e '_test\.go$' -e '^$'; then
			concurrent="$concurrent $package"
		else
			tests="$tests $files"
		fi
	done
	gotest "end-to-end tests" $e2e -short -race -parallel 4 -run "$race_e2e"
	export GOGC=$test_gogc
	gotest "packages that start goroutines or replicas" "$concurrent" -short -race -p 3 -skip '^TestSim_'
	# Of the other packages, some tests are concurrent.
	# shellcheck disable=SC2086
	gotest "concurrent tests of other packages" "$(packages_of $tests)" -short -race -run "$(tests_in $tests)"
	gotest "cluster simulations" ./cluster -short -race -run "$race_simulations"
}

case $tier in
unit)
	step gofmt check_format
	export GOGC=$test_gogc
	set --
	for package in $unoptimized; do set -- "$@" "-gcflags=$package=-N -l -dwarf=false -c=1"; done
	# Go's test cache knows each package's imports and files, and repeats only the packages that a change can affect.
	gotest "unit tests" "$(packages_except $e2e)" -short -p 4 -parallel 8 -tags nosim -skip '^TestSim_' "$@"
	;;
compile)
	compile ./...
	;;
compile-race)
	# shellcheck disable=SC2046,SC2086
	compile -race $(packages_except $single_threaded)
	;;
short)
	echo "compiling the tests"
	compile ./...
	(export GOGC=$test_gogc && report_tests "$(packages_except $e2e)" -short -p 3 -parallel 8)
	# The end-to-end tests run in real time, so they do not share the cores with the simulations.
	report_tests $e2e -short >"$dir/background" &
	step gofmt check_format
	step "Python tests of bench" python_tests bench
	step "Python tests of interop" python_tests interop
	step "tests of the Python client" scripts/test-python-client.sh
	echo "waiting for the end-to-end and browser tests"
	wait
	cat "$dir/background"
	list_skipped
	;;
long)
	export LONG_TESTS=1
	gotest "end-to-end tests" $e2e -run "$long_e2e"
	;;
long-all)
	export LONG_TESTS=1
	gotest "unit tests and simulations" "$(packages_except $e2e)"
	gotest "end-to-end tests" $e2e -parallel 4
	;;
race)
	race_tier
	;;
race-all)
	gotest "unit tests and simulations" "$(packages_except $e2e $planner_simulation)" -short -race -p 4
	gotest "end-to-end tests" $e2e -short -race -parallel 4 -skip '^TestPage_'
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
