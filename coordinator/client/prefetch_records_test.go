package client

import (
	"slices"
	"strconv"
	"testing"
	"time"
)

// Results that were collected through another replica fill the table, because this one never sees their end.
func TestPrefetchRecords_PollsTheOldestWhenFull(t *testing.T) {
	r := &prefetchRecords{byID: map[prefetchID]prefetchRecord{}}
	oldest := prefetchID{server: "a", request: "oldest"}
	r.schedule(oldest, ResultTTL-time.Minute)
	for n := range maxPendingRecords {
		r.schedule(prefetchID{server: "a", request: strconv.Itoa(n)}, ResultTTL)
	}
	if got := r.takeDue(); !slices.Equal(got, []prefetchID{oldest}) || len(r.byID) != maxPendingRecords+1 {
		t.Errorf("got %d due of %d records, want only the oldest, and none dropped", len(got), len(r.byID))
	}
}
