package raftnet

import (
	"context"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// Transport is raft's network transport with the changes that the package comment lists.
//
// Concurrency: any goroutine.
type Transport struct {
	*raft.NetworkTransport
	limit     messageLimit
	contacts  contacts
	requests  chan raft.RPC   // from other replicas, for raft
	lifetime  context.Context // ends with Close
	stop      context.CancelFunc
	forwarder sync.WaitGroup // tracks the goroutine that runs receive
	node      Node
	// dispatching is a lock, held while a request is examined and passed on to Raft.
	dispatching chan struct{}
}

// maxPool is how many idle connections raft keeps to each peer.
const maxPool = 3

// Serve connects the transport to its node, before raft starts.
func (t *Transport) Serve(n Node) { t.node = n }

var (
	_ raft.WithPreVote = &Transport{}
	_ raft.WithClose   = &Transport{}
)

// New creates the transport over a stream layer, the peer port.
func New(streams raft.StreamLayer, log hclog.Logger) *Transport {
	t := &Transport{
		requests:    make(chan raft.RPC),
		node:        noNode{},
		dispatching: make(chan struct{}, 1),
		NetworkTransport: raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
			Stream:  streams,
			MaxPool: maxPool,
			// 1 disables pipelining. raft's pipeline hangs for good if a follower rejects a
			// request while entries keep arriving (hashicorp/raft #612): that follower is
			// never sent another entry, and a leader that has learned of a newer term cannot
			// stop.
			MaxRPCsInFlight: 1,
			// With 10 s, connections to a peer whose packets were dropped stay blocked for
			// that long after it is back.
			Timeout:                 3 * time.Second,
			Logger:                  QuietLogger(log.Named("raft-net")),
			MsgpackUseNewTimeFormat: true,
		}),
	}
	t.lifetime, t.stop = context.WithCancel(context.Background())
	t.forwarder.Go(func() { t.receive(t.NetworkTransport.Consumer()) })
	return t
}

// Close closes the listener, every accepted connection and the pooled ones.
func (t *Transport) Close() error {
	t.stop()
	t.forwarder.Wait()
	err := t.NetworkTransport.Close()
	t.CloseStreams()
	return err
}

// Lend returns the transport for one instance of Raft. Raft closes its transport when it stops, but this one stays open
// for the next instance.
func (t *Transport) Lend() raft.Transport { return lent{t} }

type lent struct{ *Transport }

func (lent) Close() error { return nil }

// Consumer returns the channel from which raft reads the requests of other replicas.
func (t *Transport) Consumer() <-chan raft.RPC { return t.requests }

// SetHeartbeatHandler does nothing: heartbeats take raft's main loop.
func (*Transport) SetHeartbeatHandler(func(raft.RPC)) {}

// Commit tells raft that the log is committed up to an entry, as a leader of the term would: by
// a request without entries. raft ignores it if its term is newer by then.
func (t *Transport) Commit(term, index uint64) {
	t.inject(context.Background(), &raft.AppendEntriesRequest{RPCHeader: currentHeader, Term: term,
		LeaderCommitIndex: index})
}

// Elect makes Raft start an election immediately, as in a leadership transfer. The other voters grant their votes even
// if they still have a leader. Elect returns false if Raft does not accept the request before ctx ends.
func (t *Transport) Elect(ctx context.Context) bool {
	return t.inject(ctx, &raft.TimeoutNowRequest{RPCHeader: currentHeader})
}

var currentHeader = raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}

// inject delivers a request to the local Raft instance as if a peer had sent it, and discards the response.
func (t *Transport) inject(ctx context.Context, request any) bool {
	select {
	case t.requests <- raft.RPC{Command: request, RespChan: make(chan raft.RPCResponse, 1)}:
		return true
	case <-ctx.Done():
	case <-t.lifetime.Done():
	}
	return false
}

// AppendEntries sends entries, or a heartbeat.
func (t *Transport) AppendEntries(
	id raft.ServerID, addr raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if !isHeartbeat(args) {
		if err := t.awaitPeer(id); err != nil {
			return err
		}
		args.Entries = t.limit.next(id, args.Entries) // Raft continues after the last entry that was sent.
	}
	sent := time.Now()
	if p, ok := t.node.CommitPoint(sent); ok && p.Term == args.Term {
		p.encodeInto(args)
	}
	err := t.NetworkTransport.AppendEntries(id, addressOf(id, addr), args, resp)
	term := args.Term
	if resp.Term != term {
		term = 0 // The peer is in a later term.
	}
	t.contacts.record(id, sent, term, err)
	if err != nil {
		t.limit.failed(id, args.Entries)
	}
	return err
}

// InstallSnapshot sends a snapshot.
func (t *Transport) InstallSnapshot(
	id raft.ServerID, addr raft.ServerAddress,
	args *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader,
) error {
	if err := t.awaitPeer(id); err != nil {
		return err
	}
	if err := t.node.CheckState(); err != nil {
		return err
	}
	sent := time.Now()
	err := t.NetworkTransport.InstallSnapshot(id, addressOf(id, addr), args, resp, data)
	t.contacts.record(id, sent, 0, err)
	return err
}

// RequestVote asks a peer for its vote.
func (t *Transport) RequestVote(
	id raft.ServerID, addr raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	if !t.node.Supports(string(args.ID), disk.EntryID{Index: args.LastLogIndex, Term: args.LastLogTerm}) {
		resp.Term = args.Term // The vote counts as refused.
		return nil
	}
	return t.voteWithRetry(id, func() error {
		return t.NetworkTransport.RequestVote(id, addressOf(id, addr), args, resp)
	})
}

// RequestPreVote asks a peer whether it would vote for this node.
func (t *Transport) RequestPreVote(
	id raft.ServerID, addr raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse,
) error {
	if !t.node.Supports(string(args.ID), disk.EntryID{Index: args.LastLogIndex, Term: args.LastLogTerm}) {
		resp.Term = args.Term // The vote counts as refused.
		return nil
	}
	return t.voteWithRetry(id, func() error {
		return t.NetworkTransport.RequestPreVote(id, addressOf(id, addr), args, resp)
	})
}

// voteWithRetry sends a vote request, and retries if the request fails immediately. Pooled connections may predate the
// peer's restart, and Raft itself would wait for the next election. Vote requests are idempotent.
func (t *Transport) voteWithRetry(id raft.ServerID, send func() error) error {
	sent := time.Now()
	err := send()
	for n := 0; n < maxPool && err != nil && time.Since(sent) < 100*time.Millisecond; n++ {
		err = send()
	}
	t.contacts.record(id, sent, 0, err)
	return err
}

// TimeoutNow asks a peer to hold an election, because this node hands over leadership.
func (t *Transport) TimeoutNow(
	id raft.ServerID, addr raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse,
) error {
	return t.NetworkTransport.TimeoutNow(id, addressOf(id, addr), args, resp)
}

// addressOf adds the node id to an address; ids do not contain "@".
func addressOf(id raft.ServerID, addr raft.ServerAddress) raft.ServerAddress {
	return raft.ServerAddress(id) + "@" + addr
}

// MemberAt splits an address that raft's transport dials into node id and address. Without an id,
// any node may be there.
func MemberAt(addr raft.ServerAddress) raft.Server {
	id, at, named := strings.Cut(string(addr), "@")
	if !named {
		return raft.Server{Address: addr}
	}
	return raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress(at)}
}

// isHeartbeat distinguishes raft's heartbeats from entries, as raft's own transport does.
func isHeartbeat(r *raft.AppendEntriesRequest) bool {
	return r.PrevLogEntry == 0 && r.PrevLogTerm == 0 && r.LeaderCommitIndex == 0 && len(r.Entries) == 0
}
