package raftnet

import "github.com/hashicorp/raft"

// onCommitPoint is called with each commit point that the leader attaches to a request.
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
