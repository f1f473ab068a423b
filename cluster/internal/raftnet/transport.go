package raftnet

import (
	"context"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// Transport is raft's network transport with the changes that the package comment lists.
//
// Concurrency: any goroutine.
type Transport struct {
	*raft.NetworkTransport
	limit    messageLimit
	contacts contacts
	requests chan raft.RPC   // from other replicas, for raft
	life     context.Context // ends with Close
	stop     context.CancelFunc
	passing  sync.WaitGroup // while requests are passed on
	node     Node
}

// Node is what the transport asks and tells its node, on the way of every message.
type Node struct {
	// CommitPoint returns one if this node leads.
	CommitPoint func(now time.Time) (CommitPoint, bool)
	// Heard takes those that come from leaders.
	Heard func(CommitPoint)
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
		requests: make(chan raft.RPC),
		node: Node{
			CommitPoint: func(time.Time) (p CommitPoint, ok bool) { return p, false },
			Heard:       func(CommitPoint) {},
		},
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
	t.life, t.stop = context.WithCancel(context.Background())
	t.passing.Go(func() {
		commitFirst(t.NetworkTransport.Consumer(), t.requests, t.life.Done(), func(p CommitPoint) { t.node.Heard(p) })
	})
	return t
}

// Close closes the listener, every accepted connection and the pooled ones. raft calls it too.
func (t *Transport) Close() error {
	t.stop()
	t.passing.Wait()
	err := t.NetworkTransport.Close()
	t.CloseStreams()
	return err
}

// Consumer returns the channel from which raft reads the requests of other replicas.
func (t *Transport) Consumer() <-chan raft.RPC { return t.requests }

// SetHeartbeatHandler does nothing: heartbeats take raft's main loop.
func (*Transport) SetHeartbeatHandler(func(raft.RPC)) {}

// Commit tells raft that the log is committed up to an entry, as a leader of the term would: by
// a request without entries. raft ignores it if its term is newer by then.
func (t *Transport) Commit(term, index uint64) {
	t.pass(context.Background(), &raft.AppendEntriesRequest{RPCHeader: newest, Term: term, LeaderCommitIndex: index})
}

// Elect makes raft hold an election at once, as a leader does that hands over. The others vote although they may not
// have missed their leader yet. It returns false if raft is not ready for it before ctx ends.
func (t *Transport) Elect(ctx context.Context) bool {
	return t.pass(ctx, &raft.TimeoutNowRequest{RPCHeader: newest})
}

var newest = raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}

// pass gives raft a request as another replica would. Nobody reads the answer.
func (t *Transport) pass(ctx context.Context, request any) bool {
	select {
	case t.requests <- raft.RPC{Command: request, RespChan: make(chan raft.RPCResponse, 1)}:
		return true
	case <-ctx.Done():
	case <-t.life.Done():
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
		args.Entries = t.limit.next(id, args.Entries) // raft goes on behind the last of them
	}
	sent := time.Now()
	if p, ok := t.node.CommitPoint(sent); ok && p.Term == args.Term {
		p.putInto(args)
	}
	err := t.NetworkTransport.AppendEntries(id, addressOf(id, addr), args, resp)
	term := args.Term
	if resp.Term != term {
		term = 0 // the peer is in a later one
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
	sent := time.Now()
	err := t.NetworkTransport.InstallSnapshot(id, addressOf(id, addr), args, resp, data)
	t.contacts.record(id, sent, 0, err)
	return err
}

// RequestVote asks a peer for its vote.
func (t *Transport) RequestVote(
	id raft.ServerID, addr raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	return t.vote(id, func() error { return t.NetworkTransport.RequestVote(id, addressOf(id, addr), args, resp) })
}

// RequestPreVote asks a peer whether it would vote for this node.
func (t *Transport) RequestPreVote(
	id raft.ServerID, addr raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse,
) error {
	return t.vote(id, func() error { return t.NetworkTransport.RequestPreVote(id, addressOf(id, addr), args, resp) })
}

// vote asks for a vote, and again if that fails at once: raft's idle connections may be from before the
// peer's last start, and raft itself would wait for the next election. A vote counts once, however often
// it is asked for.
func (t *Transport) vote(id raft.ServerID, ask func() error) error {
	sent := time.Now()
	err := ask()
	for n := 0; n < maxPool && err != nil && time.Since(sent) < 100*time.Millisecond; n++ {
		err = ask()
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
