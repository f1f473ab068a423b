package raftnet

import "github.com/hashicorp/raft"

// commitFirst passes requests of other replicas on to raft. If a request contains new
// entries, commitFirst first sends raft the same request without them, so that the
// entries that it declares committed are applied at once. raft itself looks at the commit
// index only after it has written the new entries to disk, so the state would wait for an
// unrelated write.
//
// The leader could have sent that first request itself.
//
// The commit index is limited to the entries that the request covers, by its check of the
// log and by its own entries. Entries that a follower has beyond these may come from
// another leader. raft itself does not apply this limit, and its leaders do send higher
// commit indexes (TestSim_DeposedLeaderDropsItsEntries).
//
// onCommitPoint is called with each commit point that the leader attaches to a request.
//
// Owner: the transport; it ends when done is closed.
func commitFirst(from <-chan raft.RPC, to chan<- raft.RPC, done <-chan struct{}, onCommitPoint func(CommitPoint)) {
	for {
		var requests []raft.RPC
		select {
		case rpc := <-from:
			if r, ok := rpc.Command.(*raft.AppendEntriesRequest); ok {
				if p, ok := decodeCommitPoint(r); ok {
					onCommitPoint(p)
				}
				r.LeaderCommitIndex = min(r.LeaderCommitIndex, r.PrevLogEntry+uint64(len(r.Entries)))
				if len(r.Entries) > 0 && r.PrevLogEntry > 0 && r.LeaderCommitIndex > 0 {
					ahead := *r
					ahead.Entries, ahead.LeaderCommitIndex = nil, min(r.LeaderCommitIndex, r.PrevLogEntry)
					unread := make(chan raft.RPCResponse, 1) // only the response to the original request counts
					requests = append(requests, raft.RPC{Command: &ahead, RespChan: unread})
				}
			}
			requests = append(requests, rpc)
		case <-done:
			return
		}
		for _, rpc := range requests {
			select {
			case to <- rpc:
			case <-done:
				return
			}
		}
	}
}
