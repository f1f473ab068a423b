package liveness

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

const (
	timeout = 30 * time.Second
	check   = 10 * time.Second // the check interval
	beat    = 5 * time.Second  // the heartbeat interval
	// maxExpiryDelay is how long a server may stay registered after its last heartbeat: the timeout, the delay of a
	// report, and the time until the next check.
	maxExpiryDelay = timeout + 3*time.Second + check
)

// fleet is three replicas with one log, in a synctest bubble.
type fleet struct {
	t       *testing.T
	ctx     context.Context
	running sync.WaitGroup
	nodes   [3]*node
	endTerm func()

	mu     sync.Mutex
	leader *node
}

// node is a replica. It implements Log and Leader for its Tracker.
type node struct {
	*Tracker
	fleet     *fleet
	log       *memlog.Log
	directory *directory.Directory

	mu     sync.Mutex
	paused chan struct{} // if not nil, requests to the leader block until it is closed
	cut    bool          // requests to the leader fail
}

// newFleet returns a fleet without a leader, whose replicas do not probe.
func newFleet(t *testing.T) *fleet { return newProbingFleet(t, nil) }

// newProbingFleet returns a fleet without a leader, whose replicas use the given probe.
func newProbingFleet(t *testing.T, probe func(context.Context, directory.Server) bool) *fleet {
	ctx, cancel := context.WithCancel(t.Context())
	f := &fleet{t: t, ctx: ctx}
	for i := range f.nodes {
		n := &node{fleet: f, directory: &directory.Directory{}}
		n.log = memlog.New(mpfsm.Plane{Directory: n.directory})
		n.Tracker = New(Options{Log: n, Leader: n, Directory: n.directory, Timeout: timeout, CheckInterval: check})
		n.SetProbe(probe)
		f.nodes[i] = n
		f.running.Go(func() { _ = n.Serve(ctx) })
	}
	t.Cleanup(func() {
		cancel()
		f.running.Wait()
	})
	return f
}

func (f *fleet) commit(entry []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, n := range f.nodes {
		n.log.Commit(f.t, entry)
	}
}

// logLength returns the number of log entries.
func (f *fleet) logLength() int { return f.nodes[0].log.Len() }

// elect makes n the leader. If n is nil, the cluster has no leader.
func (f *fleet) elect(n *node) {
	if f.endTerm != nil {
		f.endTerm()
		f.endTerm = nil
	}
	f.mu.Lock()
	f.leader = n
	f.mu.Unlock()
	if n == nil {
		return
	}
	term, end := context.WithCancel(f.ctx)
	ended := make(chan error, 1)
	f.running.Go(func() { ended <- n.LeaderTask().Run(term, 1) })
	f.endTerm = func() {
		end()
		if err := <-ended; err != nil {
			f.t.Error(err)
		}
	}
}

func (f *fleet) currentLeader() *node {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.leader
}

func (n *node) IsLeader() bool { return n.fleet.currentLeader() == n }

func (n *node) Propose(_ context.Context, entry []byte) (cluster.Applied, error) {
	if !n.IsLeader() {
		return cluster.Applied{}, cluster.ErrNotLeader
	}
	n.fleet.commit(entry)
	return cluster.Applied{}, nil
}

func (n *node) CallLeader(_ context.Context, path string, body []byte) ([]byte, error) {
	n.mu.Lock()
	paused, cut := n.paused, n.cut
	n.mu.Unlock()
	if paused != nil {
		<-paused
	}
	leader := n.fleet.currentLeader()
	switch {
	case leader == n:
		return nil, cluster.ErrIsLeader
	case leader == nil:
		return nil, cluster.ErrNoLeader
	case cut:
		return nil, errors.New("connection reset")
	}
	status, answer := leader.servePeer(path, body)
	if status != http.StatusOK {
		return nil, fmt.Errorf("answer %d: %s", status, answer)
	}
	return []byte(answer), nil
}

func (n *node) servePeer(path string, body []byte) (int, string) {
	w := httptest.NewRecorder()
	n.PeerHandler().ServeHTTP(w, httptest.NewRequest(http.MethodPost, path, bytes.NewReader(body)))
	return w.Code, w.Body.String()
}

func (n *node) setCut(cut bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut = cut
}

// pause stops this replica as SIGSTOP does, until the returned function is called.
func (n *node) pause() (resume func()) {
	resumed := make(chan struct{})
	set := func(to chan struct{}) {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.paused = to
	}
	set(resumed)
	return func() {
		set(nil)
		close(resumed)
	}
}

// register registers a server and returns its new registration ID.
func (f *fleet) register(id string) uint64 {
	registrationID := uint64(f.logLength()) + 1
	f.commit(mpfsm.EncodeRegister(directory.Registration{ID: id, IP: "10.0.0.7", HTTPPort: 8080,
		RegistrationID: registrationID, At: 1}, 0))
	return registrationID
}

// sendHeartbeats sends heartbeats of a server to one replica for a while.
func (f *fleet) sendHeartbeats(n *node, id string, registrationID uint64, during time.Duration) {
	for range during / beat {
		n.RecordHeartbeat(id, registrationID)
		time.Sleep(beat)
	}
}

func (f *fleet) wantServers(when string, ids ...string) {
	f.t.Helper()
	for i, n := range f.nodes {
		var got []string
		for _, s := range n.directory.State().Servers {
			got = append(got, s.ID)
		}
		if !slices.Equal(got, ids) {
			f.t.Errorf("%s: replica %d lists %v, want %v", when, i, got, ids)
		}
	}
}

func TestTracker_HeartbeatsAtAFollowerKeepAServerRegistered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		lives := f.register("lives")
		f.register("silent")
		before := f.logLength()
		f.sendHeartbeats(f.nodes[2], "lives", lives, timeout)
		f.wantServers("after the timeout", "lives", "silent")
		// The timeout starts at the first check.
		f.sendHeartbeats(f.nodes[2], "lives", lives, maxExpiryDelay-timeout+beat+check)
		f.wantServers("soon after", "lives")
		f.sendHeartbeats(f.nodes[2], "lives", lives, time.Hour)
		f.wantServers("after an hour", "lives")
		if n := f.logLength() - before; n != 1 {
			t.Errorf("%d entries in the log, want the one that expires the silent server", n)
		}
	})
}

func TestTracker_NewLeaderRestartsTimeouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.register("silent")
		for i := range 6 {
			f.elect(f.nodes[i%2])
			time.Sleep(timeout - time.Second)
		}
		f.wantServers("after six leaders", "silent")
		f.elect(nil)
		time.Sleep(time.Hour)
		f.elect(f.nodes[0])
		time.Sleep(timeout)
		f.wantServers("after an hour without a leader", "silent")
		time.Sleep(maxExpiryDelay - timeout)
		f.wantServers("a period later")
	})
}

func TestTracker_NewRegistrationRestartsTheTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.register("a")
		f.elect(f.nodes[0])
		time.Sleep(timeout + time.Second)
		f.register("a")
		time.Sleep(timeout - time.Second)
		f.wantServers("a period after the second registration", "a")
	})
}

func TestTracker_FailedReportsAreRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		registrationID := f.register("a")
		for range 20 {
			f.nodes[1].setCut(true)
			f.sendHeartbeats(f.nodes[1], "a", registrationID, timeout-beat)
			f.nodes[1].setCut(false)
			f.sendHeartbeats(f.nodes[1], "a", registrationID, beat)
		}
		f.wantServers("one report in six arrives", "a")
		f.nodes[1].setCut(true)
		f.sendHeartbeats(f.nodes[1], "a", registrationID, maxExpiryDelay+beat)
		f.wantServers("none arrives")
		f.nodes[1].setCut(false)
		time.Sleep(2 * time.Second)
		if heard := f.nodes[1].unreported.Take(); len(heard) != 0 {
			t.Errorf("got unreported heartbeats %v, want none for expired servers", heard)
		}
	})
}

func TestTracker_FailedReportDoesNotReplaceANewerHeartbeat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		n := f.nodes[1]
		first := f.register("a")
		resume := n.pause()
		n.RecordHeartbeat("a", first)
		time.Sleep(reportInterval + reportInterval/2) // There is no leader, so the report fails after resume.
		second := f.register("a")
		n.RecordHeartbeat("a", second)
		resume()
		synctest.Wait()
		if got := n.unreported.Take(); got["a"] != second {
			t.Errorf("the next report has %v, want registration %d", got, second)
		}
	})
}

func TestTracker_PauseOfTheLeaderExpiresNoServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		a, b := f.register("a"), f.register("b")
		f.sendHeartbeats(f.nodes[0], "a", a, check)
		resume := f.nodes[0].pause()
		f.sendHeartbeats(f.nodes[0], "a", a, time.Hour)
		f.wantServers("during the pause", "a", "b")
		resume()
		time.Sleep(beat) // until their next heartbeats
		f.wantServers("after the pause", "a", "b")
		for range 2 * maxExpiryDelay / beat {
			f.nodes[0].RecordHeartbeat("a", a)
			f.nodes[1].RecordHeartbeat("b", b)
			time.Sleep(beat)
		}
		f.wantServers("both send heartbeats again", "a", "b")
		f.sendHeartbeats(f.nodes[0], "a", a, maxExpiryDelay+beat)
		f.wantServers("one has fallen silent", "a")
	})
}

func TestTracker_TenThousandServersExpireInOneEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		var registrationIDs []uint64
		for i := range directory.MaxServers {
			registrationIDs = append(registrationIDs, f.register(fmt.Sprint(i)))
		}
		before := f.logLength()
		for range time.Minute / beat {
			for i, registrationID := range registrationIDs {
				f.nodes[i%3].RecordHeartbeat(fmt.Sprint(i), registrationID)
			}
			time.Sleep(beat)
		}
		if n := len(f.nodes[1].directory.State().Servers); n != len(registrationIDs) {
			t.Fatalf("got %d servers, want %d", n, len(registrationIDs))
		}
		time.Sleep(maxExpiryDelay)
		f.wantServers("all fall silent")
		if n := f.logLength() - before; n != 1 {
			t.Errorf("%d entries, want one", n)
		}
	})
}

func TestTracker_ZeroCheckIntervalDisablesExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.nodes[0].opts.CheckInterval = 0
		f.elect(f.nodes[0])
		f.register("a")
		time.Sleep(time.Hour)
		f.wantServers("after an hour", "a")
	})
}

func TestTracker_HeartbeatAgesDoNotDependOnChecks(t *testing.T) {
	for _, interval := range []time.Duration{0, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			f := newFleet(t)
			f.nodes[0].opts.CheckInterval = interval
			f.elect(f.nodes[0])
			synctest.Wait()
			dies, lives := f.register("dies"), f.register("lives")
			f.sendHeartbeats(f.nodes[1], "dies", dies, beat)
			f.sendHeartbeats(f.nodes[1], "lives", lives, time.Minute)
			ages, err := f.nodes[2].HeartbeatAges(t.Context())
			const maxAge = beat + reportInterval // The leader's clock may tick right after a report.
			if age, known := ages[lives]; err != nil || !known || age > maxAge || ages[dies] < time.Minute {
				t.Errorf("checks every %s: got ages %v (%v), want up to %s for %d, and a minute for %d",
					interval, ages, err, maxAge, lives, dies)
			}
			f.register("dies")
			time.Sleep(max(interval, check))
			if ages, _ := f.nodes[2].HeartbeatAges(t.Context()); ages[dies] != 0 {
				t.Errorf("checks every %s: got ages %v, want none for the replaced registration", interval, ages)
			}
		})
	}
}

func TestPeerHandler_RejectsInvalidAndMisdirectedReports(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		const idBytes = 8
		const maxBytes = idBytes * directory.MaxServers
		for _, c := range []struct {
			what   string
			node   int
			body   []byte
			status int
		}{
			{what: "sent to a follower", node: 1, body: make([]byte, idBytes), status: http.StatusMisdirectedRequest},
			{what: "half a registration ID", body: make([]byte, idBytes+idBytes/2), status: http.StatusBadRequest},
			{what: "too many", body: make([]byte, maxBytes+idBytes), status: http.StatusRequestEntityTooLarge},
			{what: "an unknown registration ID", body: make([]byte, idBytes), status: http.StatusOK},
		} {
			if status, text := f.nodes[c.node].servePeer(PeerPath, c.body); status != c.status {
				t.Errorf("%s: %d %s, want %d", c.what, status, text, c.status)
			}
		}
	})
}

func TestTracker_AllReplicasLearnOfSuspectServersBeforeExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		dies, lives := f.register("dies"), f.register("lives")
		keepAlive := func(during time.Duration, registrationIDs map[string]uint64) {
			for range during / beat {
				for id, registrationID := range registrationIDs {
					f.nodes[1].RecordHeartbeat(id, registrationID)
				}
				time.Sleep(beat)
			}
		}
		wantSuspect := func(when string, want bool) {
			t.Helper()
			for i, n := range f.nodes {
				if n.directory.SuspectOrDraining("dies") != want || n.directory.SuspectOrDraining("lives") {
					t.Errorf("%s: replica %d suspects dies and lives: got %t and %t, want %t and false",
						when, i, n.directory.SuspectOrDraining("dies"), n.directory.SuspectOrDraining("lives"), want)
				}
			}
		}
		keepAlive(time.Minute, map[string]uint64{"dies": dies, "lives": lives})
		wantSuspect("both live", false)
		keepAlive(suspectAfter+2*beat, map[string]uint64{"lives": lives})
		wantSuspect("one is gone", true)
		f.wantServers("but still registered", "dies", "lives")
		keepAlive(2*beat, map[string]uint64{"dies": dies, "lives": lives})
		wantSuspect("it is back", false)
	})
}
