package cluster

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// This file exports the simulated cluster to package cluster_test. Scenarios that need the coordinator's HTTP API live
// there, because that API imports this package.

const (
	// simAppCommitTimeout makes a minute of virtual time cheap. It also lets followers lag for longer than usual.
	simAppCommitTimeout = 250 * time.Millisecond
	// simAppStartup is how long a process serves HTTP before its node has started, as while a real log is opened.
	simAppStartup = 300 * time.Millisecond
)

// SimProcess is one run of a simulated replica, before its node has started.
type SimProcess struct {
	ID        string
	Node      *Node
	State     *fsm.FSM
	Directory *directory.Directory
	Logger    hclog.Logger
	// Context ends when the process has crashed or stopped.
	Context context.Context
}

// SimParts are the components that a SimApp adds to a process.
type SimParts struct {
	LeaderTasks  []LeaderTask
	PeerHandlers map[string]http.Handler
	Services     []func(context.Context) error // each runs until the process ends
}

// SimApp builds the components of a process, as coordinator does.
type SimApp func(SimProcess) SimParts

// startApp builds and starts the components of a new process, and adds them to the options of its node.
func (r *simReplica) startApp(node *simNode, o *Options) {
	ctx, cancel := context.WithCancel(context.Background())
	r.c.closing.Go(func() {
		<-node.exited
		cancel()
	})
	parts := r.c.opts.app(SimProcess{
		ID: r.id, Node: node.Node, State: node.state.FSM, Directory: node.state.directory,
		Logger: o.Logger.Named(r.id), Context: ctx,
	})
	// Digests and snapshots are costly, and the other scenarios cover them densely.
	node.state.digestInterval = 256
	if !r.c.opts.frequentCommits {
		o.SnapshotInterval, o.CommitTimeout = 5*time.Second, simAppCommitTimeout
	}
	o.LeaderTasks = parts.LeaderTasks
	o.PeerHandlers = parts.PeerHandlers
	for _, serve := range parts.Services {
		r.c.closing.Go(func() {
			if err := serve(ctx); err != nil && ctx.Err() == nil {
				r.c.history.failf("%s: a service failed: %v", r.id, err)
			}
		})
	}
	time.Sleep(simAppStartup)
}

// SimCluster is a simulated cluster of three replicas, n1 to n3. Only one goroutine may call its methods, except
// Failf and RunSpare.
type SimCluster struct{ c *simCluster }

// RunSimSeeds runs a scenario in virtual time with the given number of seeds, or with -sim.runs seeds in a long run.
func RunSimSeeds(t *testing.T, quick int, scenario func(t *testing.T, seed uint64)) {
	forEachSeed(t, seeds{quick: quick, long: defaultSimRuns}, scenario)
}

// StartSimCluster starts a cluster and waits until it writes the newest format level. It stops when the test ends.
func StartSimCluster(t *testing.T, seed uint64, app SimApp) SimCluster {
	return startApps(t, simOptions{seed: seed, latency: time.Millisecond, wal: seed%2 == 0, app: app, checks: true})
}

// StartSoleReplica is StartSimCluster for a cluster of one.
func StartSoleReplica(t *testing.T, app SimApp) SimCluster {
	return startApps(t, simOptions{seed: 1, replicas: 1, app: app})
}

func startApps(t *testing.T, o simOptions) SimCluster {
	c := startSim(t, o)
	c.waitFormatLevel(registry.NewestLevel)
	return SimCluster{c: c}
}

// InjectFault starts a random fault of the network or of replicas, and returns its name.
func (s SimCluster) InjectFault() string { return s.c.injectRandom(simFaults) }

// Heal ends all faults and restarts the replicas that have crashed.
func (s SimCluster) Heal() { s.c.heal() }

// Suspend simulates a suspend of all machines.
func (s SimCluster) Suspend(d time.Duration) { s.c.suspend(d) }

// Restart kills all replicas, and starts them again.
func (s SimCluster) Restart() {
	s.c.crashAll()
	s.c.heal()
}

// Settle waits until all replicas have applied the whole log, and compares their digests.
func (s SimCluster) Settle() { s.c.waitConverged() }

// Failf fails the test, with the virtual time in the message.
func (s SimCluster) Failf(format string, args ...any) {
	s.c.t.Helper()
	s.c.history.failf(format, args...)
}

// SimBackup is the content of a Backup.
type SimBackup struct {
	Index, Term uint64
	Snapshot    []byte
}

// RunSpare restores a backup into the empty data directory of a separate cluster of one, as kvctrld restore does. It
// runs that cluster for a while, and reports whether its replica became the leader.
func (s SimCluster) RunSpare(b SimBackup, app SimApp, d time.Duration) (led bool) {
	spare := &simCluster{
		t: s.c.t, net: s.c.net, history: newHistory(s.c.t), opts: simOptions{seed: s.c.opts.seed, app: app},
	}
	r := spare.addEmpty("spare", 1)
	r.disk.snaps = []*simSnapshot{{data: b.Snapshot, meta: raft.SnapshotMeta{
		Version: raft.SnapshotVersionMax, ID: "backup", Index: b.Index, Term: b.Term, Size: int64(len(b.Snapshot)),
		Configuration: raft.Configuration{Servers: []raft.Server{r.voter()}}, ConfigurationIndex: 1,
	}}}
	r.disk.setFile(disk.ClusterIDFile, "spare")
	r.disk.setFile(disk.RestoredFile, time.Now().UTC().Format(time.RFC3339))
	if err := r.tryStart(); err != nil {
		s.Failf("cannot start a replica from the backup: %v", err)
		return false
	}
	time.Sleep(d)
	led = spare.leader() != nil
	r.stop()
	spare.closing.Wait()
	r.wantNoFatal()
	return led
}
