package members

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
	"github.com/kvctrl/kvctrl/registry"
)

// Package cluster tests bootstrapping, joining and leaving with complete replicas. These tests cover races that are
// hard to provoke there. An attempt is the two-phase commit that bootstraps a cluster, and its founder coordinates it.

func TestMain(m *testing.M) { leaks.Main(m) }

// memFiles is an in-memory implementation of Files.
type memFiles struct {
	mu          sync.Mutex
	texts       map[string]string
	beforeWrite func(name string) // optional
}

func (f *memFiles) Read(name string) (string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.texts[name], nil
}

func (f *memFiles) Write(name, text string) error {
	if f.beforeWrite != nil {
		f.beforeWrite(name)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.texts[name] = text
	return nil
}

func (f *memFiles) Remove(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.texts, name)
	return nil
}

// listen starts a replica's peer port with the given handlers.
func listen(t *testing.T, net *memnet.Network, id string, c *peer.Cluster,
	handlers func(*peer.Port) map[string]peer.Handler) *peer.Port {
	t.Helper()
	p, err := peer.Listen(t.Context(),
		peer.Config{Network: net.Host(id), Listen: id + ":9400", Log: hclog.NewNullLogger()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		if err := errors.Join(p.Close(), p.Shutdown(ctx)); err != nil {
			t.Error(err)
		}
	})
	for path, h := range handlers(p) {
		p.Handle(path, peer.MaxBody, h)
	}
	p.Start(peer.Hooks{
		Cluster: c, Connected: func(string) {}, Lost: func(string) {},
		Address: func(s raft.Server) string { return string(s.Address) },
	})
	return p
}

// newEmptyMember returns the Membership of an empty replica with --bootstrap-expect=3 that has discovered n1, n2 and
// n3.
func newEmptyMember(t *testing.T, net *memnet.Network, id string) (*Membership, *memFiles) {
	t.Helper()
	conf := raft.DefaultConfig()
	conf.LocalID, conf.Logger = raft.ServerID(id), hclog.NewNullLogger()
	store := raft.NewInmemStore()
	_, transport := raft.NewInmemTransport("")
	r, err := raft.NewRaft(conf, &raft.MockFSM{}, store, store, raft.NewInmemSnapshotStore(), transport)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := r.Shutdown().Error(); err != nil {
			t.Error(err)
		}
	})
	files := &memFiles{texts: map[string]string{}}
	cluster := peer.NewCluster(id, "", nil)
	var m *Membership
	listen(t, net, id, cluster, func(p *peer.Port) map[string]peer.Handler {
		m, err = Load(Config{
			NodeID: id, JoinURLs: []string{"http://n1:9000"}, Expect: 3,
			Port: p, Cluster: cluster, Files: files, Log: hclog.NewNullLogger(),
			Members: func() []registry.Member { return nil },
		})
		if err != nil {
			t.Fatal(err)
		}
		m.Node = leaderlessNode{raft: r}
		return m.Handlers()
	})
	m.search.emptyPeers = []string{"n1", "n2", "n3"}
	return m, files
}

// leaderlessNode is a Node without a leader or applied entries. Its other methods panic.
type leaderlessNode struct {
	Node
	raft *raft.Raft
}

func (leaderlessNode) Progress() peer.Progress { return peer.Progress{} }

func (n leaderlessNode) Raft() *raft.Raft                    { return n.raft }
func (leaderlessNode) View() (string, bool, <-chan struct{}) { return "", false, nil }
func (leaderlessNode) Leads() (uint64, bool)                 { return 0, false }
func (leaderlessNode) Applied() uint64                       { return 0 }

// leaderNode replaces the methods of a Node that a leader uses to confirm its leadership.
type leaderNode struct {
	Node
	leads   func() (uint64, bool)
	barrier func(context.Context) error
}

func (n *leaderNode) Leads() (uint64, bool)             { return n.leads() }
func (n *leaderNode) Barrier(ctx context.Context) error { return n.barrier(ctx) }

// newAttempt returns an attempt by n1, at the address founder, to bootstrap a cluster with m and n3.
func newAttempt(cluster string, founder string, m *Membership) *Attempt {
	return &Attempt{cluster, []peer.Identity{
		{NodeID: "n1", PeerAddr: founder}, m.Identity(), {NodeID: "n3", PeerAddr: "n3:9400"},
	}}
}

// TestPrepare_BindsToOneAttempt tests that a replica prepares at most one attempt, and is released only when that
// attempt's founder aborts it.
func TestPrepare_BindsToOneAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		m, _ := newEmptyMember(t, net, "n2")
		first, second := newAttempt("c1", "n1:9400", m), newAttempt("c2", "n1:9400", m)
		for range 2 {
			if err := m.prepare(first); err != nil {
				t.Fatal(err)
			}
		}
		if err := m.prepare(second); !errors.Is(err, peer.ErrConflict) {
			t.Errorf("second attempt: got %v, want ErrConflict", err)
		}
		for _, tt := range []struct {
			from, cluster string
			wantBound     bool
		}{{"n3", "c1", true}, {"n1", "c2", true}, {"n1", "c1", false}} {
			_, err := m.handleAbort(t.Context(), peer.Identity{NodeID: tt.from}, attemptCall{tt.cluster})
			if err != nil || (m.preparedAttempt() != nil) != tt.wantBound {
				t.Errorf("%s aborts %s: got attempt %+v, %v, want bound: %t",
					tt.from, tt.cluster, m.preparedAttempt(), err, tt.wantBound)
			}
		}
	})
}

// TestPrepare_RacesWithJoin tests that a replica that has asked to join a cluster either prepares an attempt or accepts
// that cluster's Raft connection, but never both.
func TestPrepare_RacesWithJoin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		m, files := newEmptyMember(t, net, "n2")
		c0 := listen(t, net, "n0", peer.NewCluster("n0", "c0", nil),
			func(*peer.Port) map[string]peer.Handler { return nil })
		var dialErr error
		files.beforeWrite = func(string) { // Cluster c0 connects just before the attempt is stored.
			c, err := c0.Dial(raft.ServerAddress(m.Port.Addr().String()), time.Minute)
			if err == nil {
				c.Close()
			}
			dialErr = err
		}
		m.Cluster.Expect("c0") // as after a join request
		if err := m.prepare(newAttempt("c1", "n1:9400", m)); (err == nil) == (dialErr == nil) {
			t.Errorf("got prepare error %v and dial error %v, want exactly one of them", err, dialErr)
		}
	})
}

// TestPollFounder_IgnoresStaleAbort tests that a delayed response about an aborted attempt does not release a replica
// from a newer one.
func TestPollFounder_IgnoresStaleAbort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		m, files := newEmptyMember(t, net, "n2")
		var second *Attempt
		founder := listen(t, net, "n1", peer.NewCluster("n1", "", nil), func(*peer.Port) map[string]peer.Handler {
			respond := func(context.Context, peer.Identity, attemptCall) (attemptState, error) {
				// The abort and the next attempt overtake this response.
				if err := m.release(m.preparedAttempt()); err != nil {
					return attemptState{}, err
				}
				return attemptState{Aborted: true}, m.prepare(second)
			}
			return map[string]peer.Handler{pathAttempt: peer.JSONHandler(respond)}
		})
		founderAddr := founder.Addr().String()
		first := newAttempt("c1", founderAddr, m)
		second = newAttempt("c2", founderAddr, m)
		if err := m.prepare(first); err != nil {
			t.Fatal(err)
		}
		if got := m.pollFounder(t.Context(), first); got != second {
			t.Errorf("pollFounder: got %+v, want %+v", got, second)
		}
		if text, _ := files.Read(AttemptFile); !strings.Contains(text, "c2") || m.preparedAttempt() != second {
			t.Errorf("got attempt %+v and file %q, want %+v in both", m.preparedAttempt(), text, second)
		}
	})
}

// TestCheckMoved tests that a member whose old address still responds may change its address only if the same process,
// identified by its run ID, responds at both.
func TestCheckMoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		m, _ := newEmptyMember(t, net, "n2")
		old, _ := newEmptyMember(t, net, "n3")
		known := raft.Server{ID: "n3", Address: raft.ServerAddress(old.Port.Addr().String())}
		if err := m.checkMoved(t.Context(), known, Description{Run: old.run}); err != nil {
			t.Errorf("same process: got %v, want success", err)
		}
		err := m.checkMoved(t.Context(), known, Description{Run: "another"})
		if !errors.Is(err, peer.ErrConflict) {
			t.Errorf("different process: got %v, want ErrConflict", err)
		}
	})
}

// TestAddress_Moved tests that a member's discovered address overrides the configured one only until the configuration
// is updated.
func TestAddress_Moved(t *testing.T) {
	m := &Membership{}
	m.list.moved = map[raft.ServerID]movedMember{"n2": {"a:1", "b:1"}} // configured at a:1, discovered at b:1
	for _, tt := range []struct{ listed, want string }{
		{"a:1", "b:1"},
		{"n2:" + movedPort, "b:1"}, // a placeholder does not count as an update
		{"b:1", "b:1"},             // the update ends the override
		{"a:1", "a:1"},
	} {
		if got := m.Address(raft.Server{ID: "n2", Address: raft.ServerAddress(tt.listed)}); got != tt.want {
			t.Errorf("configured at %s: got %s, want %s", tt.listed, got, tt.want)
		}
	}
}

// TestMembershipStatus_NeedsBarrier tests that a leader's response about a node's membership is authoritative only if
// it then commits a barrier in the same term.
func TestMembershipStatus_NeedsBarrier(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		m, _ := newEmptyMember(t, net, "n2")
		term := uint64(3)
		node := &leaderNode{Node: m.Node}
		m.Node = node
		node.leads = func() (uint64, bool) { return term, true }
		node.barrier = func(context.Context) error { return nil }
		s, err := m.handleMembershipStatus(t.Context(), peer.Identity{NodeID: "n9"}, none{})
		if err != nil || !s.Leading || s.Member || s.Certain {
			t.Errorf("barrier committed: got %+v, %v, want only Leading set", s, err)
		}
		node.barrier = func(context.Context) error { term++; return nil }
		sender := peer.Identity{NodeID: "n9"}
		if s, err := m.handleMembershipStatus(t.Context(), sender, none{}); err != nil || s.Leading {
			t.Errorf("term changed: got %+v, %v, want Leading unset", s, err)
		}
		node.barrier = func(context.Context) error { return peer.ErrNoLeader }
		if s, err := m.handleMembershipStatus(t.Context(), sender, none{}); !errors.Is(err, peer.ErrNoLeader) {
			t.Errorf("barrier failed: got %+v, %v, want ErrNoLeader", s, err)
		}
	})
}
