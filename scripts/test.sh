#!/bin/sh
# test.sh TIER [FLAG...]: runs one tier of the tests, and passes the flags to go test. A failure does not stop the run,
# and the last lines list all failures. contributing/testing.md describes their make targets.
set -eu
cd "$(dirname "$0")/.."
tier=$1
shift
flags=$*
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

e2e=./tests/e2e
planner_simulation=./coordinator/simulation

# With the default of 100, garbage collection takes up to a third of the time of the compiler and of the tests.
test_gogc=400

# After an edit in a planner, these packages take longer to compile than their tests spend in them, and go test compiles
# some of them once for each planner's tests. make check therefore compiles them without optimization.
unoptimized='./cmd/kvctrld/internal/app ./cmd/kvctrld/internal/cli ./cmd/kvctrld/internal/settings
	./cmd/kvctrld/internal/setup ./coordinator/api ./coordinator/repair ./coordinator ./coordinator/servers
	./coordinator/jobs ./coordinator/storage/disks ./coordinator/storage/evict
	./coordinator/simulation'

# make test runs these end-to-end tests. They need no other program, and no address but 127.0.0.1.
basic_e2e='^Test(Operations_ThroughAFollower|Cluster_Kill|Cluster_JoinAndLeave|Coordinator_LeaderIsKilled|Coordinator_Drain|Coordinator_BesideServe)$'

# It leaves these packages to make test-all: the deterministic simulation, the simulators and the benchmarks.
simulations="$planner_simulation ./internal/sim/... ./bench/... ./cmd/kvctrld/internal/simrouter"

# CI runs these long end-to-end tests for every change, and the others nightly.
long_e2e='^Test(Cluster|Backup)_|^Test(Coordinator_OneIsLeft|Balancer_Leave|Isolation_BurstBesideHungMember|Upgrade_PreviousRelease)$'

# These end-to-end tests build other releases, which takes minutes.
upgrade_e2e='^TestUpgrade_'

# The race tier runs these packages, end-to-end tests and simulations of the cluster. The nightly run has the other
# packages and simulations. The other end-to-end tests have deadlines that the race detector would make them miss.
race_packages='./cluster/... ./executor/... ./fsm ./httpapi/... ./ingest ./registry/... ./coordinator/outbox
	./coordinator/agent/relay ./coordinator/agent ./cmd/kvctrld/internal/app'
race_e2e='^Test(Agent|Crash|Relay)_|^TestVectors$'
race_simulations='^TestSim_(PartitionAndHeal|JoinAndLeaveUnderLoad|SnapshotInstall|LeaderChangesUnderLoad|Everything|CorruptedReplicaIsRepaired)$'

# packages_except PATTERN... prints the other packages that have tests.
packages_except() {
	go list -e -f '{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}' ./... | grep -v -x -F "$(go list -e "$@")"
}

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

# reported FUNCTION runs a tier whose steps use try and json_tests, shows its progress, and ends with a count.
reported() {
	go build -buildvcs=false -o "$dir/report" ./tests/internal/report
	try "the $tier tier" "$1" | "$dir/report"
}

# try NAME COMMAND... runs a command, and tells the report if it fails.
try() { (shift && "$@" 2>&1) || printf '\nFAILED: %s\n' "$1"; }

# json_tests NAME 'PACKAGE...' FLAG... runs the short form of Go tests for the report.
json_tests() {
	name=$1 packages=$2
	shift 2
	echo "== $name"
	# shellcheck disable=SC2086
	try "$name" go test $packages -json -short -vet=off -timeout 60m "$@" $flags
}

# compile [FLAG...] PACKAGE... builds tests without linking or running them. Errors are reported when the tests run.
compile() { GOGC=$test_gogc go list -e -test -export "$@" >/dev/null; }

check_format() { make -s --no-print-directory format; }
python_tests() { (cd "$1" && python3 -m unittest -q); }

basic_tier() {
	json_tests "end-to-end tests of both planes" $e2e -run "$basic_e2e"
	export GOGC=$test_gogc
	# The tests of httpapi mostly wait, so they start first. Otherwise they would end alone.
	# shellcheck disable=SC2086
	json_tests "unit tests" "./httpapi $(packages_except $e2e $simulations)" -p 4 -parallel 8 -skip '^TestSim_'
}

# extended_tier runs every short test that basic_tier does not.
extended_tier() {
	(
		export GOGC=$test_gogc
		json_tests "simulations" "$simulations" -p 3 -parallel 8
		json_tests "simulated cluster" ./cluster -parallel 8 -run '^TestSim_'
	)
	{
		try gofmt check_format
		try "Python tests of bench" python_tests bench
		try "Python tests of interop" python_tests interop
		try "tests of the Python client" scripts/test-python-client.sh
		try "tests of the engine plugin" scripts/test-engine-plugin.sh
	} >"$dir/background" &
	# The end-to-end tests run in real time, so they do not share the cores with the simulations.
	json_tests "other end-to-end and browser tests" $e2e -skip "$basic_e2e"
	echo "== gofmt and the Python tests"
	wait
	cat "$dir/background"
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
	# shellcheck disable=SC2086
	compile -race $race_packages $e2e ./cmd/kvctrld
	;;
basic | extended)
	reported "${tier}_tier"
	;;
long)
	export LONG_TESTS=1
	gotest "end-to-end tests" $e2e -run "$long_e2e"
	;;
long-all)
	export LONG_TESTS=1
	gotest "unit tests and simulations" "$(packages_except $e2e)"
	gotest "end-to-end tests" $e2e -parallel 4 -skip "$upgrade_e2e"
	;;
upgrades)
	export LONG_TESTS=1
	gotest "upgrades" $e2e -parallel 4 -run "$upgrade_e2e"
	;;
race)
	gotest "end-to-end tests" $e2e -short -race -parallel 4 -run "$race_e2e"
	export GOGC=$test_gogc
	gotest "unit tests" "$race_packages" -short -race -p 3 -skip '^TestSim_'
	gotest "cluster simulations" ./cluster -short -race -run "$race_simulations"
	;;
race-all)
	gotest "unit tests and simulations" "$(packages_except $e2e $planner_simulation)" -short -race -p 4
	;;
*)
	echo "unknown tier: $tier" >&2
	exit 2
	;;
esac

[ -e "$dir/failed" ] || exit 0
printf '\nFailures:\n'
# The replicas' logs bury a failed test's own messages, so the first line of each is repeated.
awk '/^(--- FAIL|FAIL[ \t]|FAIL: |ERROR: )/ { print; left = /^--- FAIL/ ? 25 : 0 }
	/^ +[a-z0-9_]+\.go:[0-9]+: / && !/: log of / && left-- > 0 { print substr($0, 1, 300) }' "$dir/output"
sed 's/^/FAILED: /' "$dir/failed"
exit 1
