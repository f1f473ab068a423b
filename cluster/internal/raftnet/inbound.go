package raftnet

import (
	"context"
	"errors"
	"io"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// This file passes the requests of other replicas on to Raft.

// errConflict is the response to a leader whose log contradicts this replica's. A rejection in Raft's own terms would
// make the leader walk back through its log, and then send snapshots.
var errConflict = errors.New("this replica has applied entries that the leader's log does not have")

// receive handles the requests of other replicas, one at a time. Owner: the transport, until it is closed.
func (t *Transport) receive(from <-chan raft.RPC) {
	for {
		select {
		case rpc := <-from:
			t.dispatch(rpc)
		case <-t.lifetime.Done():
			return
		}
	}
}

func (t *Transport) dispatch(rpc raft.RPC) {
	if _, ok := rpc.Command.(*raft.InstallSnapshotRequest); ok {
		unlock, err := t.node.LockSnapshots(t.lifetime)
		if err != nil {
			return
		}
		defer unlock()
	}
	resume, err := t.Pause(t.lifetime)
	if err != nil {
		return
	}
	defer resume()
	switch r := rpc.Command.(type) {
	case *raft.AppendEntriesRequest:
		t.appendEntries(rpc, r)
	case *raft.InstallSnapshotRequest:
		t.installSnapshot(rpc, r)
	case *raft.RequestVoteRequest:
		t.vote(rpc, r.ID, r.LastLogIndex, r.LastLogTerm,
			&raft.RequestVoteResponse{RPCHeader: currentHeader, Term: r.Term})
	case *raft.RequestPreVoteRequest:
		t.vote(rpc, r.ID, r.LastLogIndex, r.LastLogTerm,
			&raft.RequestPreVoteResponse{RPCHeader: currentHeader, Term: r.Term})
	default:
		t.deliver(rpc)
	}
}

// Pause waits until Raft has taken the current request, and holds back further ones until resume is called.
func (t *Transport) Pause(ctx context.Context) (resume func(), err error) {
	select {
	case t.dispatching <- struct{}{}:
		return func() { <-t.dispatching }, nil
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// deliver hands a request to Raft.
func (t *Transport) deliver(rpc raft.RPC) {
	select {
	case t.requests <- rpc:
	case <-t.lifetime.Done():
	}
}

// call hands a request to Raft, and waits for the response.
func (t *Transport) call(request any, data io.Reader) raft.RPCResponse {
	responses := make(chan raft.RPCResponse, 1)
	t.deliver(raft.RPC{Command: request, Reader: data, RespChan: responses})
	select {
	case response := <-responses:
		return response
	case <-t.lifetime.Done():
		return raft.RPCResponse{Error: raft.ErrTransportShutdown}
	}
}

// appendEntries handles a leader's entries or heartbeat.
func (t *Transport) appendEntries(rpc raft.RPC, r *raft.AppendEntriesRequest) {
	history := t.node.History() // It is read before the term, so that it has no entry of a later term.
	if r.Term < t.node.Term() {
		t.deliver(rpc) // Raft rejects it.
		return
	}
	point, established := decodeCommitPoint(r)
	switch t.node.Consider(Leader{ID: string(r.ID), Term: r.Term, Established: established}, history.conflict(r)) {
	case Follow:
	case Listen:
		if isHeartbeat(r) {
			t.deliver(rpc)
			return
		}
		fallthrough
	case Refuse:
		rpc.Respond(&raft.AppendEntriesResponse{}, errConflict)
		return
	}
	if established {
		t.node.HandleCommitPoint(point)
	}

	// Entries that this replica has beyond the request may come from another leader. Raft does not apply this limit
	// itself, and its leaders do send higher commit indexes (TestSim_DeposedLeaderDropsItsEntries).
	r.LeaderCommitIndex = min(r.LeaderCommitIndex, r.PrevLogEntry+uint64(len(r.Entries)))
	history.trim(r)

	// Raft looks at the commit index only after it has written the new entries, so the state would wait for an
	// unrelated write. It therefore gets the request without them first, as the leader could have sent it.
	if len(r.Entries) > 0 && r.PrevLogEntry > 0 && r.LeaderCommitIndex > 0 {
		ahead := *r
		ahead.Entries = nil
		ahead.LeaderCommitIndex = min(r.LeaderCommitIndex, r.PrevLogEntry)
		t.inject(t.lifetime, &ahead)
	}
	t.deliver(rpc)
}

// installSnapshot handles a leader's snapshot. Raft would install even one that is older than the state or the log, and
// then go back to its configuration, and apply entries that may have been deleted.
func (t *Transport) installSnapshot(rpc raft.RPC, r *raft.InstallSnapshotRequest) {
	history := t.node.History()
	last := disk.EntryID{Index: r.LastLogIndex, Term: r.LastLogTerm}
	if r.Term < t.node.Term() {
		t.deliver(rpc) // Raft rejects it.
		return
	}
	var conflict uint64
	if history.contradicts(last) {
		conflict = last.Index
	}
	var response raft.RPCResponse
	switch {
	case t.node.Consider(Leader{ID: string(r.ID), Term: r.Term}, conflict) != Follow:
		response.Error = errConflict
	case history.has(last):
		response = t.commitInstead(r, history)
	default:
		response = t.call(r, rpc.Reader)
		if installed, ok := response.Response.(*raft.InstallSnapshotResponse); ok && installed.Success {
			t.node.Installed(last)
		}
		rpc.Respond(response.Response, response.Error)
		return
	}
	_, _ = io.Copy(io.Discard, rpc.Reader) // The connection's next request follows the snapshot.
	rpc.Respond(response.Response, response.Error)
}

// commitInstead acknowledges a snapshot whose entries this replica has, and lets Raft apply them from the log.
func (t *Transport) commitInstead(r *raft.InstallSnapshotRequest, history History) raft.RPCResponse {
	commit := &raft.AppendEntriesRequest{RPCHeader: r.RPCHeader, Term: r.Term}
	if r.LastLogIndex > history.Last.Index {
		commit.PrevLogEntry = r.LastLogIndex
		commit.PrevLogTerm = r.LastLogTerm
		commit.LeaderCommitIndex = r.LastLogIndex
	}
	response := t.call(commit, nil)
	if committed, ok := response.Response.(*raft.AppendEntriesResponse); ok {
		response.Response = &raft.InstallSnapshotResponse{Term: committed.Term, Success: committed.Success}
	}
	return response
}

// vote handles a request for a vote or a pre-vote. It sends refusal if the node does not support the candidate.
func (t *Transport) vote(rpc raft.RPC, candidate []byte, lastIndex, lastTerm uint64, refusal any) {
	if t.node.Supports(string(candidate), disk.EntryID{Index: lastIndex, Term: lastTerm}) {
		t.deliver(rpc)
	} else {
		rpc.Respond(refusal, nil)
	}
}
