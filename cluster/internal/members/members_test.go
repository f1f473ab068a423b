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
)

// The way of whole replicas into a cluster and out of it is tested in package cluster.

func TestMain(m *testing.M) { leaks.Main(m) }

// patience is for a machine that does much else.
const patience = time.Minute

// memFiles are the small files of a data directory in memory.
type memFiles struct {
	mu      sync.Mutex
	texts   map[string]string
	writing func(name string) // told before a write
}

func (f *memFiles) Read(name string) (string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.texts[name], nil
}

func (f *memFiles) Write(name, text string) error {
	if f.writing != nil {
		f.writing(name)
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

// virtually runs a test with a network and a time of its own, which no other work on the machine delays.
func virtually(t *testing.T, f func(t *testing.T, net *memnet.Network)) {
	synctest.Test(t, func(t *testing.T) { f(t, memnet.New(1)) })
}

// listen opens the port of a replica, which handles what the function returns.
func listen(t *testing.T, net *memnet.Network, id string, c *peer.Cluster,
	handlers func(*peer.Port) map[string]peer.Handler) *peer.Port {
	t.Helper()
	p, err := peer.Listen(t.Context(),
		peer.Config{Network: net.Host(id), Listen: id + ":9400", Log: hclog.NewNullLogger()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), patience)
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

// empty is the membership of a replica without a log that is to found a cluster of three. It sees n1
// to n3.
func empty(t *testing.T, net *memnet.Network, id string) (*Membership, *memFiles) {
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

// attempt is one of n1 to found a cluster with m and another.
func attempt(cluster string, founder string, m *Membership) *Attempt {
	return &Attempt{cluster, []peer.Identity{
		{NodeID: "n1", PeerAddr: founder}, m.Identity(), {NodeID: "n3", PeerAddr: "n3:9400"},
	}}
}

func TestPrepare_BindsToOne(t *testing.T) { virtually(t, testPrepare_BindsToOne) }

func testPrepare_BindsToOne(t *testing.T, net *memnet.Network) {
	m, _ := empty(t, net, "n2")
	first, second := attempt("c1", "n1:9400", m), attempt("c2", "n1:9400", m)
	for range 2 {
		if err := m.prepare(first); err != nil {
			t.Fatal(err)
		}
	}
	if err := m.prepare(second); !errors.Is(err, peer.ErrConflict) {
		t.Errorf("to another attempt: %v", err)
	}
	// Who is not the founder cannot release it, nor can a message about another attempt.
	for _, c := range []struct {
		from, cluster string
		bound         bool
	}{{"n3", "c1", true}, {"n1", "c2", true}, {"n1", "c1", false}} {
		_, err := m.handleAbort(t.Context(), peer.Identity{NodeID: c.from}, attemptCall{c.cluster})
		if err != nil || (m.preparedAttempt() != nil) != c.bound {
			t.Errorf("%s aborts %s: %v, bound to %+v", c.from, c.cluster, err, m.preparedAttempt())
		}
	}
}

// A replica that asked to join a cluster may be taken in at any moment: from then on, and
// not only from when the next discovery shows it, it agrees to no attempt.
func TestPrepare_OrMember(t *testing.T) { virtually(t, testPrepare_OrMember) }

func testPrepare_OrMember(t *testing.T, net *memnet.Network) {
	m, files := empty(t, net, "n2")
	c0 := listen(t, net, "n0", peer.NewCluster("n0", "c0", nil),
		func(*peer.Port) map[string]peer.Handler { return nil })
	var member error
	files.writing = func(string) { // it is about to agree
		c, err := c0.Dial(raft.ServerAddress(m.Port.Addr().String()), patience)
		if err == nil {
			c.Close()
		}
		member = err
	}
	m.Cluster.Expect("c0") // it has asked c0
	if err := m.prepare(attempt("c1", "n1:9400", m)); (err == nil) == (member == nil) {
		t.Errorf("prepared: %v; member of c0: %v; want one of them", err, member)
	}
}

// The founder's word that it has aborted an attempt releases nobody from another
// attempt, however late it comes.
func TestAskFounder_LateAnswer(t *testing.T) { virtually(t, testAskFounder_LateAnswer) }

func testAskFounder_LateAnswer(t *testing.T, net *memnet.Network) {
	m, files := empty(t, net, "n2")
	var second *Attempt
	founder := listen(t, net, "n1", peer.NewCluster("n1", "", nil), func(*peer.Port) map[string]peer.Handler {
		answer := func(context.Context, peer.Identity, attemptCall) (attemptState, error) {
			// While this answer is under way the abort arrives, and then the next attempt.
			if err := m.release(m.preparedAttempt()); err != nil {
				return attemptState{}, err
			}
			return attemptState{Aborted: true}, m.prepare(second)
		}
		return map[string]peer.Handler{pathAttempt: peer.JSONHandler(answer)}
	})
	at := founder.Addr().String()
	first := attempt("c1", at, m)
	second = attempt("c2", at, m)
	if err := m.prepare(first); err != nil {
		t.Fatal(err)
	}
	if got := m.pollFounder(t.Context(), first); got != second {
		t.Errorf("bound to %+v, want %+v", got, second)
	}
	if text, _ := files.Read(AttemptFile); !strings.Contains(text, "c2") || m.preparedAttempt() != second {
		t.Errorf("released from %+v (the file says %q) by a message about another attempt", second, text)
	}
}

// One process at both addresses, the old one and the new, has moved.
func TestMovedAway(t *testing.T) { virtually(t, testMovedAway) }

func testMovedAway(t *testing.T, net *memnet.Network) {
	m, _ := empty(t, net, "n2")
	old, _ := empty(t, net, "n3")
	known := raft.Server{ID: "n3", Address: raft.ServerAddress(old.Port.Addr().String())}
	if err := m.checkMoved(t.Context(), known, Description{Run: old.run}); err != nil {
		t.Errorf("the same run: %v", err)
	}
	err := m.checkMoved(t.Context(), known, Description{Run: "another"})
	if !errors.Is(err, peer.ErrConflict) {
		t.Errorf("another run: %v", err)
	}
}

// Where a member was found counts until the configuration has another address for it.
func TestAddress_Moved(t *testing.T) {
	m := &Membership{}
	m.list.moved = map[raft.ServerID]movedMember{"n2": {"a:1", "b:1"}}
	for _, c := range []struct{ listed, want string }{
		{"a:1", "b:1"}, {"n2:" + movedPort, "b:1"}, {"b:1", "b:1"}, {"a:1", "a:1"},
	} {
		if got := m.Address(raft.Server{ID: "n2", Address: raft.ServerAddress(c.listed)}); got != c.want {
			t.Errorf("listed at %s: %s, want %s", c.listed, got, c.want)
		}
	}
}

// What the configuration says is certain once a later entry of the same term is committed.
func TestAnswerMember(t *testing.T) { virtually(t, testAnswerMember) }

func testAnswerMember(t *testing.T, net *memnet.Network) {
	m, _ := empty(t, net, "n2")
	term, committed := uint64(3), error(nil)
	node := &leaderNode{Node: m.Node}
	m.Node = node
	node.leads = func() (uint64, bool) { return term, true }
	node.barrier = func(context.Context) error { return committed }
	s, err := m.handleMembershipStatus(t.Context(), peer.Identity{NodeID: "n9"}, none{})
	if err != nil || !s.Leading || s.Member || s.Certain {
		t.Errorf("of no member: %+v, %v", s, err)
	}
	node.barrier = func(context.Context) error { term++; return nil }
	sender := peer.Identity{NodeID: "n9"}
	if s, err := m.handleMembershipStatus(t.Context(), sender, none{}); err != nil || s.Leading {
		t.Errorf("the term has ended meanwhile: %+v, %v", s, err)
	}
	committed = peer.ErrNoLeader
	node.barrier = func(context.Context) error { return committed }
	if s, err := m.handleMembershipStatus(t.Context(), sender, none{}); !errors.Is(err, committed) {
		t.Errorf("without a quorum: %+v, %v", s, err)
	}
}
