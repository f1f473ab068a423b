#!/bin/sh
# Finds the tests that have a longer form, which are those that ask testing.Short().
#
#   long-tests.sh packages    the packages with such tests, without internal/testutil/e2e
#   long-tests.sh e2e         a pattern for those of internal/testutil/e2e, and its tests of clusters under load
set -eu
cd "$(dirname "$0")/.."
asking() { grep -rl --include='*_test.go' 'testing\.Short()' "$@"; }
case $1 in
packages) asking . | grep -v '^./internal/testutil/e2e/' | xargs -n1 dirname | sort -u ;;
e2e)
	names=$(asking internal/testutil/e2e | xargs grep -ho '^func Test[A-Za-z0-9_]*' | sed 's/^func //' | tr '\n' '|')
	echo "^(${names}TestCluster_.*)\$"
	;;
esac
