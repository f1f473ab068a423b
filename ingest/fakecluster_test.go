package ingest

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

const noLeader = -1

// fakeCluster simulates three replicas without Raft. They share one log, and each has a real state machine. The test
// elects leaders and injects faults. Tests that wait for a leader or a delayed proposal need a synctest bubble.
type fakeCluster struct {
	t           *testing.T
	rng         *rand.Rand           // guarded by mu
	pickFault   func(roll int) fault // decides each proposal's fault from a random number below 100
	customError func() error         // the error of faultCustom

	mu            sync.Mutex
	leaderChanged chan struct{} // closed at the next change of leader
	leader        int           // a node's ID, or noLeader
	term          uint64
	log           [][]byte
	uncommitted   [][]byte // entries that only the leader has; the next leader may commit them
	nodes         []*fakeNode
	delayed       sync.WaitGroup // proposals that are still in transit

	// rpcFault, if not nil, can fail a request to the leader's PeerHandler, before or after it arrives.
	rpcFault func(path string, body []byte) (arrives bool, err error)
}

// fakeNode is one replica of a fakeCluster. It implements Log, State and Leader.
type fakeNode struct {
	*fsm.FSM
	cluster *fakeCluster
	id      int
	server  *Server
	held    chan struct{} // if not nil, proposals block until it is closed; guarded by cluster.mu
}

// hold keeps this replica's proposals out of the log until the returned function is called.
func (n *fakeNode) hold() (resume func()) {
	held := make(chan struct{})
	set := func(to chan struct{}) {
		n.cluster.mu.Lock()
		defer n.cluster.mu.Unlock()
		n.held = to
	}
	set(held)
	return func() {
		set(nil)
		close(held)
	}
}

func (n *fakeNode) IsLeader() bool {
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	return n.cluster.leader == n.id
}

func (n *fakeNode) Term() uint64 {
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	return n.cluster.term
}

func (n *fakeNode) CallLeader(ctx context.Context, path string, body []byte) ([]byte, error) {
	n.cluster.mu.Lock()
	leader, rpcFault := n.cluster.leader, n.cluster.rpcFault
	n.cluster.mu.Unlock()
	if leader == noLeader {
		return nil, cluster.ErrNoLeader
	}
	if rpcFault != nil {
		if arrives, err := rpcFault(path, body); err != nil {
			if arrives {
				n.cluster.nodes[leader].post(path, body)
			}
			return nil, err
		}
	}
	status, resp := n.cluster.nodes[leader].post(path, body)
	if status != http.StatusOK {
		return nil, fmt.Errorf("status %d: %s", status, resp)
	}
	return resp, nil
}

// post sends a request to the node's PeerHandler.
func (n *fakeNode) post(path string, body []byte) (status int, resp []byte) {
	w := httptest.NewRecorder()
	n.server.PeerHandler().ServeHTTP(w, httptest.NewRequest(http.MethodPost, path, bytes.NewReader(body)))
	return w.Code, w.Body.Bytes()
}

// createServers gives every replica a Server without sockets.
func (c *fakeCluster) createServers(configure func(id int, o *Options)) {
	for _, n := range c.nodes {
		o := Options{Submitter: n, State: n, Leader: n, Session: newSession(), PeerResponds: probeAlwaysSucceeds}
		if configure != nil {
			configure(n.id, &o)
		}
		n.server = New(o)
	}
}

// register registers workers with these names, as rank 1.
func (c *fakeCluster) register(names ...string) {
	b := fsm.NewBatch(newSession())
	for _, name := range names {
		b.Register(registry.Registration{WorkerRef: workerRef(name), IP: "10.0.0.1", Port: 1, At: micros(time.Now())})
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.commit(b.Encode(1, micros(time.Now())))
}

// fault is the way in which a proposal fails.
type fault int

const (
	faultNone         fault = iota
	faultRequestLost        // not committed; the proposer sees an unknown outcome
	faultResponseLost       // committed; the proposer sees an unknown outcome
	faultUncommitted        // appended by a leader that cannot commit; blocks until the next election
	faultDelayed            // reaches the leader after the proposer has given up
	faultNotLeader          // rejected with NotLeaderError
	faultBusy               // rejected with ErrBusy
	faultCustom             // rejected with fakeCluster.customError
)

func noFaults(int) fault { return faultNone }

func newFakeCluster(t *testing.T, seed uint64, pickFault func(roll int) fault) *fakeCluster {
	c := &fakeCluster{
		t: t, rng: rand.New(rand.NewPCG(seed, 1)), pickFault: pickFault,
		leaderChanged: make(chan struct{}), leader: noLeader,
	}
	for id := range 3 {
		c.nodes = append(c.nodes, &fakeNode{FSM: fsm.New(fsm.Options{}), cluster: c, id: id})
	}
	return c
}

// elect makes a node the leader of a new term, unless id is noLeader. The new leader commits a random prefix of its
// predecessor's uncommitted entries.
func (c *fakeCluster) elect(id int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = id
	if id >= 0 {
		c.term++
		for _, e := range c.uncommitted[:c.rng.IntN(len(c.uncommitted)+1)] {
			c.commit(e)
		}
		c.uncommitted = nil
		c.commit(fsm.EncodeTermBegin(registry.TermBegin{Term: c.term, Node: fmt.Sprint(id), At: 1}))
	}
	close(c.leaderChanged)
	c.leaderChanged = make(chan struct{})
}

// commit applies an entry on all replicas and returns the leader's result. The caller holds
// mu.
func (c *fakeCluster) commit(entry []byte) (index uint64, result any) {
	c.log = append(c.log, entry)
	index = uint64(len(c.log))
	for _, n := range c.nodes {
		r := n.Apply(&raft.Log{Index: index, Term: c.term, Type: raft.LogCommand, Data: entry})
		if n.id == c.leader || result == nil {
			result = r
		}
	}
	return index, result
}

func (n *fakeNode) Propose(ctx context.Context, entry []byte) (cluster.Applied, error) {
	return n.Submit(ctx, entry)
}

// Submit simulates cluster.Node.Submit. It waits up to a second for a leader, and then commits the entry or injects a
// fault.
func (n *fakeNode) Submit(ctx context.Context, entry []byte) (cluster.Applied, error) {
	c := n.cluster
	c.mu.Lock()
	held := n.held
	c.mu.Unlock()
	if held != nil {
		select {
		case <-held:
		case <-ctx.Done():
			return cluster.Applied{}, cluster.ErrUnknownOutcome
		}
	}
	electionWait := time.NewTimer(time.Second)
	defer electionWait.Stop()
	for {
		c.mu.Lock()
		changed := c.leaderChanged
		if c.leader != noLeader {
			break // with mu held
		}
		c.mu.Unlock()
		select {
		case <-changed:
		case <-electionWait.C:
			return cluster.Applied{}, cluster.ErrNoLeader
		case <-ctx.Done():
			return cluster.Applied{}, ctx.Err()
		}
	}
	defer c.mu.Unlock()
	changed := c.leaderChanged
	switch c.pickFault(c.rng.IntN(100)) {
	case faultRequestLost:
		return cluster.Applied{}, cluster.ErrUnknownOutcome
	case faultResponseLost:
		c.commit(entry)
		return cluster.Applied{}, cluster.ErrUnknownOutcome
	case faultUncommitted:
		c.uncommitted = append(c.uncommitted, entry)
		c.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		c.mu.Lock()
		return cluster.Applied{}, cluster.ErrUnknownOutcome
	case faultDelayed:
		c.deliverLater(entry)
		return cluster.Applied{}, fmt.Errorf("connection reset: %w", cluster.ErrUnknownOutcome)
	case faultNotLeader:
		return cluster.Applied{}, &cluster.NotLeaderError{}
	case faultBusy:
		return cluster.Applied{}, cluster.ErrBusy
	case faultCustom:
		return cluster.Applied{}, c.customError()
	}
	index, result := c.commit(entry)
	return cluster.Applied{Index: index, Result: result}, nil
}

// deliverLater delivers a request to the current leader after up to two seconds. The caller
// holds mu.
func (c *fakeCluster) deliverLater(entry []byte) {
	wait := time.Duration(c.rng.IntN(2000)) * time.Millisecond
	c.delayed.Go(func() {
		time.Sleep(wait)
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.leader != noLeader {
			c.commit(entry)
		}
	})
}
