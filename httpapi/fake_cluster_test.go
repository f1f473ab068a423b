package httpapi

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

const noLeader = -1

// fakeCluster connects real HTTP servers without Raft or a network. Replica i has the node ID "n<i>" and the applied
// index 100*(i+1). Replica 0 is the first leader.
type fakeCluster struct {
	t     *testing.T
	rigs  []*rig
	peers []http.Handler // the handlers of the peer ports

	leader           atomic.Int32 // an index into rigs, or noLeader
	dropResponses    atomic.Bool  // forwarded requests are executed, but their responses are lost
	firstLeaderHangs atomic.Bool  // replica 0 accepts forwarded requests, and never responds

	mu       sync.Mutex
	eventIDs []string
}

func newFakeCluster(t *testing.T, size int, options ...func(*Options)) *fakeCluster {
	c := &fakeCluster{t: t}
	for i := range size {
		r := newRig(t, options...)
		r.node.id = fmt.Sprint("n", i)
		r.node.place = func() (bool, cluster.Leader) {
			leader := int(c.leader.Load())
			if leader == noLeader {
				return false, cluster.Leader{}
			}
			id := fmt.Sprint("n", leader)
			return leader == i, cluster.Leader{NodeID: id, URL: "http://" + id + ":9000"}
		}
		r.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
			return cluster.Freshness{Index: uint64(100 * (i + 1))}, nil
		}
		r.node.toLeader = roundTripper(c.sendToLeader)
		r.exec.do = c.execute
		c.rigs = append(c.rigs, r)
		c.peers = append(c.peers, r.s.PeerHandler())
	}
	return c
}

func (c *fakeCluster) setLeaderAfter(delay time.Duration, leader int32) {
	time.AfterFunc(delay, func() { c.leader.Store(leader) })
}

// execute is the executor of every replica. All commands succeed.
func (c *fakeCluster) execute(_ context.Context, cmd executor.Command) (registry.Event, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.eventIDs = append(c.eventIDs, cmd.EventID)
	return registry.Event{ID: cmd.EventID, State: registry.EventDone, NumTokens: 5}, nil
}

// attempts returns the event ID of every request that has reached an executor, including retries.
func (c *fakeCluster) attempts() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.eventIDs)
}

// wantOneCommand checks that all attempts had the same event ID, so that a real executor would have run one command.
// It returns that ID.
func (c *fakeCluster) wantOneCommand() string {
	c.t.Helper()
	ids := slices.Compact(c.attempts())
	if len(ids) != 1 || ids[0] == "" {
		c.t.Fatalf("got commands with the event IDs %q, want one ID", ids)
	}
	return ids[0]
}

func (c *fakeCluster) sendToLeader(req *http.Request) (*http.Response, error) {
	leader := int(c.leader.Load())
	if leader == noLeader {
		return nil, cluster.ErrNoLeader
	}
	return c.sendTo(leader, req)
}

// sendTo sends a request to a replica's peer port.
func (c *fakeCluster) sendTo(replica int, req *http.Request) (*http.Response, error) {
	if !strings.HasPrefix(req.URL.Path, "/rest/") {
		c.t.Errorf("got a request for %s on the peer port, want a path under /rest/", req.URL.Path)
	}
	if replica == 0 && c.firstLeaderHangs.Load() {
		return nil, c.hang(req.Context())
	}
	received := httptest.NewRequestWithContext(req.Context(), req.Method, req.URL.String(), req.Body)
	received.Header = req.Header.Clone()
	received.ContentLength = req.ContentLength
	w := httptest.NewRecorder()
	c.peers[replica].ServeHTTP(w, received)
	if err := req.Context().Err(); err != nil {
		return nil, err
	}
	if c.dropResponses.Load() {
		return nil, io.ErrUnexpectedEOF
	}
	return w.Result(), nil
}

// hang blocks until the request is canceled, or another replica becomes the leader.
func (c *fakeCluster) hang(ctx context.Context) error {
	for {
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if c.leader.Load() > 0 {
			return errors.New("another replica is the leader now")
		}
	}
}

// wantSameResponse checks that a follower's response equals the leader's, apart from the headers that identify the
// responding replica.
func wantSameResponse(t *testing.T, follower, leader *httptest.ResponseRecorder) {
	t.Helper()
	wantEqual(t, "follower's status", follower.Code, leader.Code)
	wantEqual(t, "follower's body", follower.Body.String(), leader.Body.String())
	for _, name := range []string{
		"Content-Type", "Content-Length", "Retry-After", "Allow", "X-Content-Type-Options", rest.HeaderIndex,
		rest.HeaderStaleness, rest.HeaderLeader,
	} {
		wantHeader(t, follower, name, leader.Header().Get(name))
	}
	for name := range follower.Header() {
		if strings.HasPrefix(name, "Kvctrl-") {
			t.Errorf("got the header %s, want no internal header in a response to a client", name)
		}
	}
}
