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

// appendRequest describes an AppendEntries request of term 3.
type appendRequest struct {
	prev, prevTerm uint64   // the index and term of the entry before the request's first
	commit         uint64   // the leader's commit index
	terms          []uint64 // one for each entry
}

func (a appendRequest) build() *raft.AppendEntriesRequest {
	r := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: a.prev, PrevLogTerm: a.prevTerm, LeaderCommitIndex: a.commit}
	for i, term := range a.terms {
		r.Entries = append(r.Entries, &raft.Log{Index: a.prev + uint64(i) + 1, Term: term})
	}
	return r
}

type historyNode struct{ noNode }

func (historyNode) History() History { return testHistory() }

// TestTransport_AppendEntries tests that the transport rewrites an incoming request for Raft. It delivers the commit
// index ahead of the new entries, caps it at what the request covers, and drops entries that were already applied and
// erased.
func TestTransport_AppendEntries(t *testing.T) {
	// delivery is a request as Raft receives it, with the number of its entries.
	type delivery struct{ prev, commit, entries uint64 }
	for name, tt := range map[string]struct {
		request appendRequest
		want    []delivery
	}{
		"earlier entries are committed first": {
			request: appendRequest{prev: 9, prevTerm: 3, commit: 8, terms: []uint64{3, 3}},
			want:    []delivery{{prev: 9, commit: 8, entries: 0}, {prev: 9, commit: 8, entries: 2}},
		},
		"new entries are committed last": {
			request: appendRequest{prev: 9, prevTerm: 3, commit: 11, terms: []uint64{3, 3}},
			want:    []delivery{{prev: 9, commit: 9, entries: 0}, {prev: 9, commit: 11, entries: 2}},
		},
		"nothing is committed": {
			request: appendRequest{prev: 9, prevTerm: 3, terms: []uint64{3, 3}},
			want:    []delivery{{prev: 9, commit: 0, entries: 2}},
		},
		"commit index beyond the request": {
			request: appendRequest{prev: 9, prevTerm: 3, commit: 20},
			want:    []delivery{{prev: 9, commit: 9, entries: 0}},
		},
		"heartbeat": {
			request: appendRequest{},
			want:    []delivery{{prev: 0, commit: 0, entries: 0}},
		},
		"only erased entries": {
			request: appendRequest{prev: 2, prevTerm: 1, commit: 7, terms: []uint64{1, 2}},
			want:    []delivery{{prev: 0, commit: 4, entries: 0}},
		},
		"erased and new entries": {
			request: appendRequest{prev: 4, prevTerm: 2, commit: 8, terms: []uint64{2, 2, 2, 3}},
			want:    []delivery{{prev: 0, commit: 8, entries: 1}},
		},
	} {
		t.Run(name, func(t *testing.T) {
			transport := &Transport{
				node: historyNode{}, requests: make(chan raft.RPC, 2), dispatching: make(chan struct{}, 1),
				lifetime: context.Background(),
			}
			transport.dispatch(raft.RPC{Command: tt.request.build()})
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
	otherData := appendRequest{prev: 6, prevTerm: 2, terms: []uint64{2}}.build()
	otherData.Entries[0].Data = []byte("other")
	for name, tt := range map[string]struct {
		request *raft.AppendEntriesRequest
		want    uint64
	}{
		"continuation": {
			request: appendRequest{prev: 7, prevTerm: 2, terms: []uint64{3}}.build(),
			want:    0,
		},
		"repeated entries": {
			request: appendRequest{prev: 3, prevTerm: 1, terms: []uint64{2, 2, 2, 2}}.build(),
			want:    0,
		},
		"previous entry of a new term": {
			request: appendRequest{prev: 7, prevTerm: 3}.build(),
			want:    7,
		},
		"later entry of an older term": {
			request: appendRequest{prev: 9, prevTerm: 1}.build(),
			want:    9,
		},
		"new term over an erased entry": {
			request: appendRequest{prev: 3, prevTerm: 1, terms: []uint64{3}}.build(),
			want:    4,
		},
		"same term with other data": {request: otherData, want: 7},
	} {
		if got := testHistory().conflict(tt.request); got != tt.want {
			t.Errorf("%s: got index %d, want %d", name, got, tt.want)
		}
	}
}
