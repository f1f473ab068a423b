package cluster

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/fsm"
)

// Submitter commits entries from any replica, by forwarding them to the leader. *Node implements Submitter.
type Submitter interface {
	Submit(ctx context.Context, entry []byte) (Applied, error)
}

const pathPropose = "/cluster/propose"

// submitTimeout limits one attempt at the leader; after that, the outcome is unknown. A
// store that takes longer counts as dead (Options.StoreTimeout).
const submitTimeout = 15 * time.Second

// Submit is like Propose, but works on any replica: a follower forwards the entry to the leader over the peer port. The
// leader accepts only worker batches and plane entries from other replicas. These entries are idempotent, so they can
// be retried after ErrUnknownOutcome, at the same leader or the next. The errors are those of Propose, except
// ErrNotLeader.
//
// Submit returns when the leader has applied the entry. This replica may apply it some
// milliseconds later.
//
// Ownership: as for Propose.
func (n *Node) Submit(ctx context.Context, entry []byte) (Applied, error) {
	return n.submit(ctx, entry, true)
}

// submitTo proposes an entry at another replica.
func (n *Node) submitTo(ctx context.Context, to peer.Target, entry []byte) (applied Applied, retry bool, err error) {
	start := time.Now()
	end := n.commits.beginForward(entry)
	defer func() {
		n.forwards.count(err, time.Since(start))
		end(err)
	}()
	ctx, release := n.view.whileLeading(ctx, to)
	defer release()
	ctx, cancel := context.WithTimeoutCause(ctx, submitTimeout,
		fmt.Errorf("no response within %v: %w", submitTimeout, context.DeadlineExceeded))
	defer cancel()
	b, err := n.port.Call(ctx, to, pathPropose, entry)
	if err != nil {
		retry, known := peer.NotHandled(err)
		if !known {
			return Applied{}, false, unknown(err)
		}
		return Applied{}, retry, err
	}
	n.partition.RecordLeaderContact()
	applied, err = decodeApplied(b)
	if err != nil {
		return Applied{}, false, unknown(fmt.Errorf("response from %v: %w", to, err))
	}
	return applied, false, nil
}

// servePropose proposes an entry for another replica.
func (n *Node) servePropose(ctx context.Context, from Identity, entry []byte) ([]byte, error) {
	if !fsm.Repeatable(entry) {
		return nil, fmt.Errorf("%w: node %q may only forward worker batches and plane entries",
			ErrInvalid, from.NodeID)
	}
	a, err := n.propose(ctx, entry, false)
	if err != nil {
		return nil, err
	}
	b, err := encodeApplied(a)
	if err != nil {
		return nil, unknown(err)
	}
	return b, nil
}

// The response to a proposal is the index, 8 bytes big endian, and the result as encoded
// by fsm.
func encodeApplied(a Applied) ([]byte, error) {
	return fsm.AppendResult(binary.BigEndian.AppendUint64(nil, a.Index), a.Result)
}

func decodeApplied(b []byte) (Applied, error) {
	if len(b) < 8 {
		return Applied{}, fmt.Errorf("%d bytes, want an index and a result", len(b))
	}
	result, err := fsm.DecodeResult(b[8:])
	return Applied{Index: binary.BigEndian.Uint64(b), Result: result}, err
}

// CallLeader sends a small request to one of the leader's PeerHandlers and returns the
// response. It does not wait for a leader.
//
// Errors: ErrIsLeader if this replica leads, ErrNoLeader, ErrUnreachable (nothing was
// sent), ErrStopped, and *PeerError for a response other than 200. After any other error,
// the leader may have handled the request. Requests must therefore be safe to repeat.
func (n *Node) CallLeader(ctx context.Context, path string, body []byte) ([]byte, error) {
	if err := n.enter(); err != nil {
		return nil, err
	}
	defer n.calls.Leave()
	return n.callLeader(ctx, path, body)
}

func (n *Node) callLeader(ctx context.Context, path string, body []byte) ([]byte, error) {
	to, err := n.leaderTarget()
	if err != nil {
		return nil, err
	}
	ctx, release := n.view.whileLeading(ctx, to)
	defer release()
	return n.port.Call(ctx, to, path, body)
}

// MaxForwardedRequests is the number of requests that LeaderTransport sends at a time. Further ones wait.
const MaxForwardedRequests = peer.MaxForwardConns

// LeaderTransport returns a RoundTripper that sends each request over the peer port to the PeerHandlers of the current
// leader. It uses only the path and the query of the URL, and does not wait for a leader. A request fails if the leader
// changes, or is lost and found again, before the response arrives.
//
// Errors: as CallLeader, except that every response is returned, whatever its status.
func (n *Node) LeaderTransport() http.RoundTripper { return leaderTransport{n} }

type leaderTransport struct{ n *Node }

func (t leaderTransport) RoundTrip(r *http.Request) (response *http.Response, err error) {
	n := t.n
	defer func() {
		if err != nil && r.Body != nil {
			r.Body.Close() // a RoundTripper must always close it; closing it twice is fine
		}
	}()
	if err := n.enter(); err != nil {
		return nil, err
	}
	defer n.calls.Leave()
	to, err := n.leaderTarget()
	if err != nil {
		return nil, err
	}
	ctx, release := n.view.whileLeading(r.Context(), to)
	response, err = n.port.Forward(n.withExpiry(ctx, r), to)
	if err != nil {
		release()
		return nil, err
	}
	response.Body = &heldBody{response.Body, release}
	return response, nil
}

// heldBody releases a request's ctx when the response body is closed.
type heldBody struct {
	io.ReadCloser
	release func()
}

func (b *heldBody) Close() error {
	defer b.release()
	return b.ReadCloser.Close()
}
