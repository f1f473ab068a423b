package memlog

import (
	"testing"
	"time"
)

// patience is for a machine that does much else; tests that pass never use it up.
const patience = 2 * time.Minute

// Eventually waits until ok, for what gives no sign of its own.
func Eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for began := time.Now(); !ok(); time.Sleep(time.Millisecond) {
		if time.Since(began) > patience {
			t.Fatalf("not within %v: %s", patience, what)
		}
	}
}
