package cluster

import (
	"testing"
	"time"
)

func TestElectionLog_CountsOnlyNewTerms(t *testing.T) {
	var l electionLog
	// The first leader, the same one after an interruption, and two elections.
	for _, term := range []uint64{7, 7, 8, 12, 12} {
		l.record(term, time.Now())
	}
	if got := len(l.list()); got != 2 {
		t.Errorf("got %d elections, want 2", got)
	}
	for term := range uint64(2 * maxLoggedElections) {
		l.record(13+term, time.Now())
	}
	if got := len(l.list()); got != maxLoggedElections {
		t.Errorf("got %d elections, want the limit of %d", got, maxLoggedElections)
	}
}
