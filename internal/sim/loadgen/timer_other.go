//go:build !linux

package loadgen

import "time"

// timer uses Go's own timer, which can be a millisecond late.
type timer struct{}

func newTimer() (timer, error)           { return timer{}, nil }
func (timer) wait(until time.Time) error { time.Sleep(time.Until(until)); return nil }
func (timer) close()                     {}
