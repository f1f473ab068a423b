package raftnet

import (
	"context"
	"slices"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// testHistory returns a history that ends with entry 7 of term 2. Its log has entries 6 and 7.
func testHistory() History {
	return History{Last: disk.EntryID{Index: 7, Term: 2}, Lookup: func(index uint64) (*raft.Log, bool) {
		return &raft.Log{Index: index, Term: 2}, index == 6 || index == 7
	}}
}

// appendRequest returns a request of term 3 with one entry for each of the given terms.
func appendRequest(prev, prevTerm, commit uint64, terms ...uint64) *raft.AppendEntriesRequest {
	r := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: prev, PrevLogTerm: prevTerm, LeaderCommitIndex: commit}
	for i, term := range terms {
		r.Entries = append(r.Entries, &raft.Log{Index: prev + uint64(i) + 1, Term: term})
	}
	return r
}

type historyNode struct{ noNode }

func (historyNode) History() History { return testHistory() }

// TestTransport_AppendEntries tests that the transport rewrites an incoming request for Raft. It delivers the commit
// index ahead of the new entries, caps it at what the request covers, and drops entries that were already applied and
// erased.
func TestTransport_AppendEntries(t *testing.T) {
	type delivery struct{ prev, commit, entries uint64 }
	for name, tt := range map[string]struct {
		request *raft.AppendEntriesRequest
		want    []delivery
	}{
		"earlier entries are committed first": {appendRequest(9, 3, 8, 3, 3), []delivery{{9, 8, 0}, {9, 8, 2}}},
		"new entries are committed last":      {appendRequest(9, 3, 11, 3, 3), []delivery{{9, 9, 0}, {9, 11, 2}}},
		"nothing is committed":                {appendRequest(9, 3, 0, 3, 3), []delivery{{9, 0, 2}}},
		"commit index beyond the request":     {appendRequest(9, 3, 20), []delivery{{9, 9, 0}}},
		"heartbeat":                           {appendRequest(0, 0, 0), []delivery{{0, 0, 0}}},
		"only erased entries":                 {appendRequest(2, 1, 7, 1, 2), []delivery{{0, 4, 0}}},
		"erased and new entries":              {appendRequest(4, 2, 8, 2, 2, 2, 3), []delivery{{0, 8, 1}}},
	} {
		t.Run(name, func(t *testing.T) {
			transport := &Transport{
				node: historyNode{}, requests: make(chan raft.RPC, 2), dispatching: make(chan struct{}, 1),
				lifetime: context.Background(),
			}
			transport.dispatch(raft.RPC{Command: tt.request})
			close(transport.requests)
			var got []delivery
			for rpc := range transport.requests {
				r := rpc.Command.(*raft.AppendEntriesRequest)
				got = append(got, delivery{r.PrevLogEntry, r.LeaderCommitIndex, uint64(len(r.Entries))})
			}
			if !slices.Equal(got, tt.want) {
				t.Errorf("got deliveries %+v, want %+v", got, tt.want)
			}
		})
	}
}

// TestHistory_Conflict tests that conflict returns the index at which a request contradicts the applied entries, or 0
// if it does not.
func TestHistory_Conflict(t *testing.T) {
	otherData := appendRequest(6, 2, 0, 2)
	otherData.Entries[0].Data = []byte("other")
	for name, tt := range map[string]struct {
		request *raft.AppendEntriesRequest
		want    uint64
	}{
		"continuation":                  {appendRequest(7, 2, 0, 3), 0},
		"repeated entries":              {appendRequest(3, 1, 0, 2, 2, 2, 2), 0},
		"previous entry of a new term":  {appendRequest(7, 3, 0), 7},
		"later entry of an older term":  {appendRequest(9, 1, 0), 9},
		"new term over an erased entry": {appendRequest(3, 1, 0, 3), 4},
		"same term with other data":     {otherData, 7},
	} {
		if got := testHistory().conflict(tt.request); got != tt.want {
			t.Errorf("%s: got index %d, want %d", name, got, tt.want)
		}
	}
}
