package memlog

import (
	"testing"
	"time"
)

// patience is the timeout of Eventually. It is generous, because the machine may be heavily loaded.
const patience = 2 * time.Minute

// Eventually polls ok until it returns true, and fails the test after a timeout. what describes the condition.
func Eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for began := time.Now(); !ok(); time.Sleep(time.Millisecond) {
		if time.Since(began) > patience {
			t.Fatalf("not within %v: %s", patience, what)
		}
	}
}
