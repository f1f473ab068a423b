package e2e

import (
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// clusterArgs speed up a test with small chunks and concurrent full syncs. Snapshots are
// frequent, so that some happen during the test.
var clusterArgs = []string{"--chunk-size", "16", "--hash", "builtin@0", "--max-syncs", "64", "--worker-deadline", "5s",
	"--log-bytes-snapshot", "4194304"}

// frequentChecks make the replicas compare their states during every fault. wantNoFaults notices a divergence.
var frequentChecks = []string{"--consistency-check-interval", "1s"}

// lightRates are the load of a test's short form, which shares the machine with other tests.
var lightRates = rates{admits: 2_000, lookups: 20, commands: 10}

// loadInterval is how long the load runs before each fault, and again after it.
func loadInterval() time.Duration {
	if *long {
		return 20 * time.Second
	}
	return 2 * time.Second
}

// faultTest is a test that injects one kind of fault into a cluster under load.
type faultTest struct {
	options   ClusterOptions
	single    bool // one replica instead of three
	nonVoters int  // non-voting replicas, in addition to the three voters
	// light keeps the load and the election timeout of the short form in the long one.
	light bool
	// drained means that nothing is in flight to a process when it exits.
	drained bool
	// rounds is the maximum number of faults in the long form. Default: -e2e.rounds; the
	// short form has one.
	rounds int
	// inject injects the fault and repairs the cluster: afterwards all replicas are running.
	inject func(t *testing.T, c *Cluster, l *clusterLoad)
}

func (ft faultTest) run(t *testing.T) {
	t.Helper()
	if raceEnabled && !*long && !ft.single {
		t.Skip("three replicas with the race detector need an idle machine, and -e2e.long")
	}
	ft.options.Args = slices.Concat(clusterArgs, frequentChecks, ft.options.Args) // the last of repeated flags applies
	ft.options.ProductionTimeouts, ft.options.UnsafeCommands = true, true
	began := time.Now()
	size, want := 3, fullRates()
	if ft.single {
		size, want = 1, slowRates
	} else if !testutil.Long() {
		t.Parallel()
		ft.light = true
	}
	if ft.light {
		want, ft.options.ProductionTimeouts = lightRates, false
	}
	c := StartCluster(t, size, ft.options)
	for range ft.nonVoters {
		c.Add("--no-vote")
	}
	l := startClusterLoad(t, c, want)
	rounds := 1
	if *long {
		rounds = *longRounds
		if ft.rounds > 0 {
			rounds = min(rounds, ft.rounds)
		}
	}
	forming := time.Since(began)
	for range rounds {
		<-time.After(loadInterval())
		ft.inject(t, c, l)
		c.Await()
		<-time.After(loadInterval() / 2)
	}
	underLoad := time.Since(began) - forming
	l.stopAndVerify(ft.drained)
	t.Logf("took %s: %s to form and start the load, %s under load, the rest to verify",
		time.Since(began).Round(time.Millisecond), forming.Round(time.Millisecond), underLoad.Round(time.Millisecond))
}

// TestCluster_NoFaults runs the load without any fault.
func TestCluster_NoFaults(t *testing.T) {
	testutil.SkipUnlessLong(t)
	faultTest{drained: true, inject: func(*testing.T, *Cluster, *clusterLoad) {}}.run(t)
}

// TestCluster_Kill kills the leader, and then a follower, with kill -9.
//
//test:tier basic
func TestCluster_Kill(t *testing.T) {
	faultTest{inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
		for _, pick := range []func() *Replica{c.Leader, func() *Replica { return c.Followers()[0] }} {
			r := pick()
			r.Kill()
			from := time.Now()
			c.Leader() // the other two elect one
			<-time.After(loadInterval())
			l.checkCommandProgress(from)
			l.checkNoLoss()
			r.Restart()
			c.Await()
			<-time.After(loadInterval() / 2)
		}
	}}.run(t)
}

// TestCluster_Pause pauses the leader for longer than its lease. When it resumes, it briefly
// considers itself the leader, and has reads waiting. Then the test pauses a follower. Neither
// pause may delay the other replicas or lose events. Workers disconnect from a paused replica after
// 6 s, and it reads their pending messages when it resumes. At this load, those fit into the
// kernel's buffers, so any event gap fails the test.
func TestCluster_Pause(t *testing.T) {
	testutil.SkipUnlessLong(t)
	faultTest{drained: true, inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
		for _, pick := range []func() *Replica{c.Leader, func() *Replica { return c.Followers()[1] }} {
			r := pick()
			r.Pause()
			from := time.Now()
			c.Leader()
			<-time.After(loadInterval())
			l.checkCommandProgress(from)
			l.readFromPaused(r)
			r.Resume()
			c.Await()
			<-time.After(loadInterval() / 2)
		}
	}}.run(t)
}

func TestCluster_RestartAll(t *testing.T) {
	testutil.SkipUnlessLong(t)
	faultTest{inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
		for _, r := range c.Replicas() {
			r.Kill()
		}
		for _, r := range c.Replicas() {
			r.Relaunch()
		}
	}}.run(t)
}

// TestCluster_RestartAllDrained checks that killing all replicas loses nothing if nothing
// was in flight.
func TestCluster_RestartAllDrained(t *testing.T) {
	testutil.SkipUnlessLong(t)
	faultTest{drained: true, inject: drainAndKillAll, rounds: 1}.run(t)
}

func drainAndKillAll(_ *testing.T, c *Cluster, l *clusterLoad) {
	l.stop()
	l.awaitIndexed("the events sent before the kill")
	for _, r := range c.Replicas() {
		r.Kill()
	}
	for _, r := range c.Replicas() {
		r.Relaunch()
	}
}

// TestCluster_RollingRestart stops and starts one replica after the other, as an upgrade
// does.
func TestCluster_RollingRestart(t *testing.T) {
	testutil.SkipUnlessLong(t)
	faultTest{inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
		from := time.Now()
		for _, r := range c.Replicas() {
			if code := r.Terminate(); code != 0 {
				t.Errorf("the replica on %s exited with code %d after SIGTERM, want 0", r.PeerAddr(), code)
			}
			r.Restart()
			c.Await()
			l.checkNoLoss()
		}
		l.checkCommandProgress(from)
	}}.run(t)
}

// TestCluster_DiskFull fills the disk of the leader and then that of a follower. Each must
// exit by itself while the others continue, and rejoin when there is space.
func TestCluster_DiskFull(t *testing.T) {
	testutil.SkipUnlessLong(t)
	var mounts []string
	for range 3 {
		mounts = append(mounts, mountTmpfs(t, "512m"))
	}
	dataDir := func(i int) string { return filepath.Join(mounts[i], "data") }
	faultTest{options: ClusterOptions{DataDir: dataDir}, rounds: 2,
		inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
			fill := func(r *Replica) {
				t.Helper()
				mount := filepath.Dir(r.DataDir)
				filler := filepath.Join(mount, "filler")
				r.ExpectDown()
				fillDisk(t, filler, mount, 0)
				wantExit(t, r.AwaitExit(), r.Log(), codeStorage, "restart this replica")
				c.Leader()
				<-time.After(loadInterval() / 2)
				l.checkNoLoss()
				if err := os.Remove(filler); err != nil {
					t.Fatal(err)
				}
				r.Restart()
				c.Await()
			}
			fill(c.Leader())
			fill(c.Followers()[0])
		}}.run(t)
}

// TestCluster_ReplaceNode replaces a dead follower and then the dead leader with an empty
// replica. The log has been truncated, so the new replica needs a snapshot. With the race
// detector, growing the log takes too long, and the replica may get the log
// instead.
func TestCluster_ReplaceNode(t *testing.T) {
	testutil.SkipUnlessLong(t)
	faultTest{options: ClusterOptions{Args: []string{"--log-bytes-snapshot", "1048576"}},
		inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
			replace := func(r *Replica) {
				t.Helper()
				if !raceEnabled {
					l.growLog()
				}
				before := len(r.Log())
				c.Replace(r)
				c.AwaitMembers(3)
				if !raceEnabled && !strings.Contains(r.Log()[before:], "Installed remote snapshot") {
					t.Errorf("the empty replica on %s did not receive a snapshot", r.PeerAddr())
				}
			}
			replace(c.Followers()[0])
			<-time.After(loadInterval() / 2)
			l.checkNoLoss()
			replace(c.Leader())
		}}.run(t)
}

// TestCluster_JoinAndLeave lets a fourth replica join, lead, and leave, and another one
// join and leave as a follower.
//
//test:tier basic
func TestCluster_JoinAndLeave(t *testing.T) {
	faultTest{drained: true, inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
		leave := func(r *Replica, by *Replica) {
			t.Helper()
			s, err := c.Status(r)
			if err != nil {
				t.Fatal(err)
			}
			r.ExpectDown()
			c.mustPost(by, http.StatusOK, "/admin/leave", map[string]any{"node_id": s.NodeID})
			wantExit(t, r.AwaitExit(), r.Log(), codeRemoved, "removed")
			c.Forget(r)
			c.AwaitMembers(3)
		}
		fourth := c.Add()
		c.AwaitMembers(4)
		s, err := c.Status(fourth)
		if err != nil {
			t.Fatal(err)
		}
		for tries := 1; ; tries++ { // On a busy machine, a transfer can time out, or another election can follow it.
			status, body, err := c.Post(c.Followers()[0], "/admin/transfer", map[string]any{"node_id": s.NodeID})
			leader := c.Leader()
			if status == http.StatusOK && leader == fourth {
				break
			}
			expected := []int{http.StatusOK, http.StatusConflict, http.StatusServiceUnavailable}
			if tries == 5 || !slices.Contains(expected, status) {
				t.Fatalf("transfer %d: got %d %s (%v), and %s leads", tries, status, body, err, leader.PeerAddr())
			}
		}
		<-time.After(loadInterval() / 2)
		leave(fourth, fourth)
		fifth := c.Add()
		c.AwaitMembers(4)
		leave(fifth, c.Followers()[0])
	}}.run(t)
}

// TestCluster_Partition isolates the leader, isolates a follower, and cuts the leader's links in
// one direction.
func TestCluster_Partition(t *testing.T) {
	testutil.SkipUnlessLong(t)
	options := ClusterOptions{Namespaces: true}
	faultTest{drained: true, options: options, inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
		for _, cut := range []struct {
			name   string
			elects bool // the two others must elect another leader
			cut    func(leader *Replica, followers []*Replica)
		}{
			{name: "isolated leader", elects: true, cut: func(leader *Replica, _ []*Replica) { c.Isolate(leader) }},
			{name: "isolated follower", cut: func(_ *Replica, followers []*Replica) { c.Isolate(followers[0]) }},
			{
				name:   "the leader cannot send",
				elects: true,
				cut: func(leader *Replica, followers []*Replica) {
					c.Cut(leader, followers[0])
					c.Cut(leader, followers[1])
				},
			},
			{
				name:   "the leader cannot receive",
				elects: true,
				cut: func(leader *Replica, followers []*Replica) {
					c.Cut(followers[0], leader)
					c.Cut(followers[1], leader)
				},
			},
			{
				name: "leader and one follower",
				cut: func(leader *Replica, followers []*Replica) {
					c.Cut(leader, followers[1])
					c.Cut(followers[1], leader)
				},
			},
			{name: "one follower cannot send to the leader",
				cut: func(leader *Replica, followers []*Replica) { c.Cut(followers[0], leader) }},
		} {
			leader := c.Leader()
			term := c.term(leader)
			t.Logf("%6.2fs: cut: %s", time.Since(l.began).Seconds(), cut.name)
			cut.cut(leader, c.Followers())
			<-time.After(2500 * time.Millisecond) // five election timeouts
			c.Heal()
			t.Logf("%6.2fs: healed", time.Since(l.began).Seconds())
			if now := c.term(c.Await()); cut.elects && now <= term {
				t.Errorf("%s: the term was %d and is %d, so the partition had no effect", cut.name, term, now)
			}
		}
	}}.run(t)
}
