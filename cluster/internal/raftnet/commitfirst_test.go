package raftnet

import (
	"testing"

	"github.com/hashicorp/raft"
)

func TestCommitFirst(t *testing.T) {
	entries := []*raft.Log{{Index: 8, Term: 3}, {Index: 9, Term: 3}}
	for _, tc := range []struct {
		name    string
		request any
		ahead   uint64 // commit index of the request that goes ahead, 0: none does
	}{
		{"entries, and earlier ones are committed", &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, PrevLogTerm: 2,
			LeaderCommitIndex: 5, Entries: entries}, 5},
		{"entries that are committed themselves", &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, PrevLogTerm: 2,
			LeaderCommitIndex: 9, Entries: entries}, 7},
		{"entries, nothing committed",
			&raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, PrevLogTerm: 2, Entries: entries}, 0},
		{"the first entries", &raft.AppendEntriesRequest{Term: 3, LeaderCommitIndex: 9, Entries: entries}, 0},
		{"no entries", &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, PrevLogTerm: 2, LeaderCommitIndex: 5}, 0},
		{"heartbeat", &raft.AppendEntriesRequest{Term: 3}, 0},
		{"vote", &raft.RequestVoteRequest{Term: 4}, 0},
	} {
		t.Run(tc.name, func(t *testing.T) {
			from, to, done, ended := make(chan raft.RPC), make(chan raft.RPC), make(chan struct{}), make(chan struct{})
			go func() {
				defer close(ended)
				commitFirst(from, to, done, nil)
			}()
			from <- raft.RPC{Command: tc.request}
			got := <-to
			if tc.ahead != 0 {
				r, ok := got.Command.(*raft.AppendEntriesRequest)
				if !ok || r.LeaderCommitIndex != tc.ahead || len(r.Entries) != 0 || r.Term != 3 ||
					r.PrevLogEntry != 7 || r.PrevLogTerm != 2 {
					t.Errorf("ahead goes %+v, want commit index %d", got.Command, tc.ahead)
				}
				got.Respond(&raft.AppendEntriesResponse{}, nil) // must not wait for a reader
				got = <-to
			}
			if got.Command != tc.request {
				t.Errorf("handed on is %+v, want the request itself", got.Command)
			}
			close(done)
			<-ended
		})
	}
}
