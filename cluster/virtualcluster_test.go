package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// virtualCluster is replicas that find each other, in a synctest bubble: each has a disk that
// outlives it and a host on a network in memory. Their REST is a call.
type virtualCluster struct {
	t    *testing.T
	net  *memnet.Network
	mu   sync.Mutex
	open map[string]*virtualReplica // by URL: whose REST answers
	all  []*virtualReplica
	ends []func() // of what runs besides
}

// virtualReplica is where one replica lives.
type virtualReplica struct {
	virtualCluster *virtualCluster
	id             string
	host           string
	url            string
	join           []string
	expect         int
	disk           *memDisk
	node           *Node // nil while it does not run
	state          *ledger
	fatal          fatals
	tweak          func(*Options)
}

// disk is what outlives a replica.
type memDisk struct {
	files     memFiles
	store     *memStore
	snapshots memSnapshots
	committed memCommitted
}

func newDisk() *memDisk {
	return &memDisk{store: &memStore{InmemStore: raft.NewInmemStore()}, snapshots: newMemSnapshots()}
}

// memCommitted is a committedStore in memory.
type memCommitted struct {
	mu sync.Mutex
	e  disk.EntryID
}

func (*memCommitted) Sync() error { return nil }

func (c *memCommitted) Load() (disk.EntryID, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.e, nil
}

func (c *memCommitted) Save(e disk.EntryID) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.e = e
	return nil
}

func (*memCommitted) Close() error { return nil }

func virtually(t *testing.T, f func(t *testing.T, w *virtualCluster)) {
	t.Helper()
	simulated(t, func(t *testing.T) {
		w := &virtualCluster{t: t, net: memnet.New(1), open: map[string]*virtualReplica{}}
		defer func() { // also after Fatal
			for _, end := range w.ends {
				end()
			}
			for _, h := range w.all {
				h.stop()
			}
			<-time.After(time.Minute) // raft's last timers fire while the bubble lives
		}()
		f(t, w)
	})
}

func urlOf(id string) string { return "http://" + id + ":9000" }

// virtualReplica lays out a replica that is told of the others.
func (w *virtualCluster) virtualReplica(id string, expect int, join ...string) *virtualReplica {
	h := &virtualReplica{virtualCluster: w, id: id, host: id, url: urlOf(id), expect: expect, disk: newDisk(),
		fatal: make(fatals, 10)}
	for _, j := range join {
		h.join = append(h.join, urlOf(j))
	}
	w.mu.Lock()
	w.all = append(w.all, h)
	w.mu.Unlock()
	return h
}

// three lays out n1, n2 and n3 that know of each other.
func (w *virtualCluster) three() (n1, n2, n3 *virtualReplica) {
	names := []string{"n1", "n2", "n3"}
	return w.virtualReplica("n1", 3, names...), w.virtualReplica("n2", 3, names...), w.virtualReplica("n3", 3, names...)
}

func (h *virtualReplica) addr() string { return h.host + ":9400" }

// discover is GET /admin/status of another replica.
func (h *virtualReplica) discover(_ context.Context, url string) (Identity, error) {
	h.virtualCluster.mu.Lock()
	defer h.virtualCluster.mu.Unlock()
	there := h.virtualCluster.open[url]
	if there == nil || there.node == nil {
		return Identity{}, errors.New("connection refused")
	}
	return there.node.Identity(), nil
}

// parts are the node's, on its disk.
func (h *virtualReplica) parts() (p resources, err error) {
	log := testLogger(h.virtualCluster.t).With("at", h.id)
	d := h.disk
	p = resources{
		nodeID: h.id, store: d.store, storePath: "memory", snapshots: d.snapshots,
		dir: &d.files, committed: &d.committed,
	}
	if err := members.CheckNotRemoved(p.dir, "memory", h.id); err != nil {
		return resources{}, err
	}
	p.port, err = peer.Listen(context.Background(),
		peer.Config{Network: h.virtualCluster.net.Host(h.host), Listen: h.addr(), Log: log})
	if err != nil {
		return resources{}, err
	}
	p.transport = raftnet.New(p.port, log)
	return p, nil
}

// open starts the replica, and returns what Open would.
func (h *virtualReplica) open() error {
	h.virtualCluster.t.Helper()
	p, err := h.parts()
	if err != nil {
		return err
	}
	o := testOptions(h.virtualCluster.t, "")
	h.state = &ledger{}
	o.FSM, o.Members = h.state, h.state.members
	o.URL, o.Join, o.BootstrapExpect, o.Discover = h.url, h.join, h.expect, h.discover
	o.Logger = testLogger(h.virtualCluster.t).With("at", h.id)
	o.OnFatal = h.fatal.tell
	if h.tweak != nil {
		h.tweak(&o)
	}
	n, err := start(o.withDefaults(), p)
	if err != nil {
		return errors.Join(err, p.transport.Close())
	}
	h.virtualCluster.mu.Lock()
	h.node = n
	h.virtualCluster.open[h.url] = h
	h.virtualCluster.mu.Unlock()
	return nil
}

func (h *virtualReplica) start() *virtualReplica {
	h.virtualCluster.t.Helper()
	if err := h.open(); err != nil {
		h.virtualCluster.t.Fatalf("start of %s: %v", h.id, err)
	}
	return h
}

// stop closes the replica; its disk stays.
func (h *virtualReplica) stop() {
	h.virtualCluster.t.Helper()
	h.virtualCluster.mu.Lock()
	n := h.node
	if h.node != nil {
		delete(h.virtualCluster.open, h.url)
	}
	h.node = nil
	h.virtualCluster.mu.Unlock()
	if n == nil {
		return
	}
	if err := n.Close(context.Background()); err != nil {
		h.virtualCluster.t.Errorf("close %s: %v", h.id, err)
	}
}

// kill ends the replica without a word to the others: they see its host go.
func (h *virtualReplica) kill() {
	h.virtualCluster.net.Host(h.host).Down()
	h.stop()
	h.virtualCluster.net.Host(h.host).Up()
}

// crashWhen takes the victim's host away in the moment in which at writes a file. What
// the victim's files were then comes on the channel.
func (w *virtualCluster) crashWhen(at *virtualReplica, file string, victim *virtualReplica) <-chan map[string]string {
	files := make(chan map[string]string, 1)
	var once sync.Once
	at.disk.files.written = func(name string) {
		if name == file {
			once.Do(func() {
				victim.disk.files.mu.Lock()
				defer victim.disk.files.mu.Unlock()
				files <- maps.Clone(victim.disk.files.texts)
				w.net.Host(victim.host).Down()
			})
		}
	}
	return files
}

// wipe gives the replica an empty disk.
func (h *virtualReplica) wipe() { h.disk = newDisk() }

// leader waits for one, and returns its virtualReplica.
func (w *virtualCluster) leader(of ...*virtualReplica) *virtualReplica {
	w.t.Helper()
	if len(of) == 0 {
		of = w.all
	}
	var leader *virtualReplica
	await(w.t, "leader", func() error {
		leader = nil
		for _, h := range of {
			if h.node != nil && h.node.IsLeader() {
				if leader != nil {
					return fmt.Errorf("%s and %s lead", leader.id, h.id)
				}
				leader = h
			}
		}
		if leader == nil {
			return errors.New("nobody leads")
		}
		return nil
	})
	return leader
}

// together waits until the replicas are one cluster of that many voters, all ready, each
// known by its addresses.
func (w *virtualCluster) together(replicas ...*virtualReplica) {
	w.t.Helper()
	await(w.t, "together", func() error {
		clusters := map[string]bool{}
		for _, h := range replicas {
			if h.node == nil {
				return fmt.Errorf("%s does not run", h.id)
			}
			if err := h.node.Ready(); err != nil {
				return fmt.Errorf("%s: %w", h.id, err)
			}
			clusters[h.node.Identity().ClusterID] = true
			conf := h.node.configuration()
			if len(conf.Servers) != len(replicas) {
				return fmt.Errorf("%s knows of %d members, want %d", h.id, len(conf.Servers), len(replicas))
			}
			known := map[string]string{}
			for _, m := range h.state.members() {
				if !m.Voter {
					return fmt.Errorf("%s knows of %s as one that is not to vote", h.id, m.NodeID)
				}
				known[m.NodeID] = m.PeerAddr + " " + m.URL
			}
			for _, o := range replicas {
				s, ok := members.Find(conf, o.id)
				if !ok || s.Suffrage != raft.Voter || string(s.Address) != o.addr() {
					return fmt.Errorf("%s has %s as %+v, want a voter at %s", h.id, o.id, s, o.addr())
				}
				if want := o.addr() + " " + o.url; known[o.id] != want {
					return fmt.Errorf("%s knows of %s as %q, want %q", h.id, o.id, known[o.id], want)
				}
			}
			if len(known) != len(replicas) {
				return fmt.Errorf("%s knows of %v", h.id, known)
			}
		}
		if len(clusters) != 1 {
			return fmt.Errorf("the clusters are %v", slices.Sorted(maps.Keys(clusters)))
		}
		return nil
	})
	for _, h := range replicas {
		if text, _ := h.disk.files.Read(foundingFile); text != "" {
			await(w.t, "promise", func() error {
				if text, _ := h.disk.files.Read(foundingFile); text != "" {
					return fmt.Errorf("%s is still bound: %s", h.id, text)
				}
				return nil
			})
		}
	}
}

// lists reports whether the newest configuration in the replica's log lists a node.
func (h *virtualReplica) lists(id string) bool {
	_, ok := members.Find(h.node.configuration(), id)
	return ok
}

// wait lets virtual time pass.
func wait(d time.Duration) { <-time.After(d) }

// memSnapshots holds only the newest snapshot, so there are no older ones to delete.
type memSnapshots struct{ *raft.InmemSnapshotStore }

func newMemSnapshots() memSnapshots { return memSnapshots{raft.NewInmemSnapshotStore()} }

func (memSnapshots) DeleteFunc(func(id string) bool) error { return nil }

func (memSnapshots) TransferSize() int64 { return 0 }
