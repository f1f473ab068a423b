package testutil

import (
	"os"
	"testing"
)

// longVariable opts in to long tests. It lacks the prefix KVCTRL_, which kvctrld reserves for its settings.
const longVariable = "LONG_TESTS"

// Long reports whether to run the long form of a test, such as one with more seeds.
func Long() bool { return os.Getenv(longVariable) == "1" && !testing.Short() }

// SkipUnlessLong skips a test that has no short form.
func SkipUnlessLong(t testing.TB) {
	t.Helper()
	if !Long() {
		t.Skipf("long test: set %s=1, or run make test TIER=nightly", longVariable)
	}
}
