package testutil

import (
	"testing"
	"time"
)

// Eventually calls try until it returns nil, and fails the test with its last error after
// limit.
func Eventually(t testing.TB, limit time.Duration, what string, try func() error) {
	t.Helper()
	if err := Poll(limit, try); err != nil {
		t.Fatalf("%s: not within %s: %v", what, limit, err)
	}
}

// Poll is like Eventually, but returns the last error.
func Poll(limit time.Duration, try func() error) error {
	deadline := time.Now().Add(limit)
	for pause := time.Millisecond; ; pause = min(2*pause, 50*time.Millisecond) {
		last := time.Now().After(deadline) // the machine may have stopped this process since the last try
		if err := try(); err == nil || last {
			return err
		}
		<-time.After(pause)
	}
}
