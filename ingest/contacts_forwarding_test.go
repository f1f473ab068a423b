package ingest

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// A contact is the time at which a replica last saw a worker. Followers forward their contacts to the leader.

// TestContacts_ForwardedToLeader tests that a follower hands the contacts of registered workers to the leader, and that
// they keep their age even if the two clocks differ.
func TestContacts_ForwardedToLeader(t *testing.T) {
	c := newFakeCluster(t, 1, noFaults)
	now := time.Unix(1000, 0)
	c.createServers(func(id int, o *Options) {
		o.Now = func() time.Time { return now.Add(time.Duration(id) * time.Hour) } // skewed clocks
	})
	c.elect(0)
	c.register("a", "b")
	follower, leader := c.nodes[2].server, c.nodes[0].server
	at := micros(now.Add(2 * time.Hour))
	follower.recordContact(workerRef("a"), at-3*sec, true)
	follower.recordContact(workerRef("a"), at-2*sec, false)
	follower.recordContact(workerRef("b"), at+9*sec, false) // A future time counts as now.
	follower.recordContact(workerRef("unregistered"), at, true)
	leader.recordContact(workerRef("b"), micros(now)-50*sec, true)
	follower.sendContacts(context.Background())

	want := []registry.LastSeen{lastSeen("a", micros(now)-2*sec, micros(now)-3*sec),
		lastSeen("b", micros(now), micros(now)-50*sec)}
	if got := leader.TakeLastSeen(context.Background()); !reflect.DeepEqual(got, want) {
		t.Errorf("leader's contacts = %v, want %v", got, want)
	}
	if left := follower.TakeLastSeen(t.Context()); len(left) != 0 {
		t.Errorf("follower's contacts = %v, want none", left)
	}
	if sent, taken := follower.Stats().LastSeenSent, leader.Stats().LastSeenTaken; sent != 2 || taken != 2 {
		t.Errorf("HeardSent = %d, HeardTaken = %d, want 2 and 2", sent, taken)
	}

	leader.recordContact(workerRef("a"), 5, true)
	leader.sendContacts(context.Background()) // The leader keeps its own contacts.
	if got := leader.TakeLastSeen(t.Context()); len(got) != 1 {
		t.Errorf("leader's contacts = %v, want one", got)
	}
}

// TestContacts_KeptUntilAcknowledged tests that a follower keeps its contacts when a request to the leader fails, and
// sends them with the next one.
func TestContacts_KeptUntilAcknowledged(t *testing.T) {
	for _, tt := range []struct {
		name         string
		leader       int
		arrives      bool  // the request reaches the leader
		err          error // of the request
		wantAtLeader int   // contacts after the failed request
	}{
		{name: "no leader", leader: noLeader},
		{name: "the request is lost", leader: 0, err: errors.New("connection reset")},
		{name: "the response is lost", leader: 0, arrives: true, err: context.DeadlineExceeded, wantAtLeader: 1},
		{name: "deposed leader", leader: 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := newFakeCluster(t, 1, noFaults)
			c.createServers(nil)
			c.elect(tt.leader)
			c.register("a")
			if tt.leader == 1 { // Node 1 receives the request, but its server finds that it is a follower.
				c.nodes[1].server.opts.Leader = c.nodes[2]
			}
			c.rpcFault = func(string, []byte) (bool, error) { return tt.arrives, tt.err }
			follower := c.nodes[2].server
			follower.recordContact(workerRef("a"), micros(time.Now()), true)
			follower.sendContacts(context.Background())
			count := func(s *Server) int {
				n := s.TakeLastSeen(t.Context())
				s.PutBackLastSeen(n)
				return len(n)
			}
			if n := count(c.nodes[0].server); n != tt.wantAtLeader {
				t.Errorf("got %d contacts at the leader, want %d", n, tt.wantAtLeader)
			}
			if n, late := count(follower), follower.Stats().LastSeenLate; n != 1 || late != 1 {
				t.Errorf("got %d contacts at the follower, %d counted as late, want 1 and 1", n, late)
			}
			c.rpcFault = nil
			c.elect(0)
			follower.sendContacts(context.Background())
			if n, left := count(c.nodes[0].server), count(follower); n != 1 || left != 0 {
				t.Errorf("later: got %d contacts at the leader, %d left at the follower, want 1 and 0", n, left)
			}
		})
	}
}

// TestContacts_SplitIntoRequests tests that many contacts are split into requests that the leader accepts, and that
// those from a failed request on are kept.
func TestContacts_SplitIntoRequests(t *testing.T) {
	c := newFakeCluster(t, 1, noFaults)
	c.createServers(nil)
	c.elect(0)
	const workers = 300
	long := strings.Repeat("n", fsm.MaxName-5)
	for i := range workers {
		c.register(fmt.Sprintf("%s-%d", long, i))
	}
	follower, leader := c.nodes[1].server, c.nodes[0].server
	for i := range workers {
		follower.recordContact(workerRef(fmt.Sprintf("%s-%d", long, i)), micros(time.Now()), true)
	}
	requests, largest := 0, 0
	c.rpcFault = func(_ string, body []byte) (bool, error) {
		requests++
		largest = max(largest, len(body))
		if requests == 5 {
			return false, errors.New("connection reset")
		}
		return true, nil
	}
	follower.sendContacts(context.Background())
	first := len(leader.TakeLastSeen(t.Context()))
	left := follower.TakeLastSeen(t.Context())
	if first == 0 || len(left) == 0 || first+len(left) != workers || requests != 5 {
		t.Errorf("got %d contacts delivered and %d kept after %d requests, want %d in all, some of each, after 5",
			first, len(left), requests, workers)
	}

	follower.PutBackLastSeen(left)
	follower.sendContacts(context.Background())
	if n := len(leader.TakeLastSeen(t.Context())); n != len(left) {
		t.Errorf("got %d contacts on the retry, want %d", n, len(left))
	}
	if largest > maxPeerBody || largest < maxContactReportBytes/2 {
		t.Errorf("largest of %d requests = %d bytes, want about %d", requests, largest, maxContactReportBytes)
	}
}

// TestPeerHandler_RejectsInvalidContacts tests that an invalid or misdirected report gets an error and records no
// contacts.
func TestPeerHandler_RejectsInvalidContacts(t *testing.T) {
	c := newFakeCluster(t, 1, noFaults)
	c.createServers(nil)
	const leader, follower = 0, 1
	c.elect(leader)
	report := fsm.EncodeLivenessReport(registry.LivenessReport{At: 5,
		LastSeen: []registry.LastSeen{lastSeen("a", 4, 0)}})
	withExpiry := fsm.EncodeLivenessReport(registry.LivenessReport{Expired: []registry.WorkerRef{workerRef("a")}})
	otherEntry := fsm.EncodeTermBegin(registry.TermBegin{Term: 7, Node: "n"})
	for _, tt := range []struct {
		name     string
		node     int
		path     string
		body     []byte
		status   int
		wantBody string
	}{
		{"sent to a follower", follower, pathLastSeen, report, http.StatusMisdirectedRequest, `"code":"not_leader"`},
		{"empty body", leader, pathLastSeen, nil, http.StatusBadRequest, "0 bytes"},
		{"garbage", leader, pathLastSeen, []byte(strings.Repeat("x", 100)), http.StatusBadRequest, "checksum"},
		{"another entry", leader, pathLastSeen, otherEntry, http.StatusBadRequest, "want a liveness report"},
		{"expired workers", leader, pathLastSeen, withExpiry, http.StatusBadRequest, "1 expired"},
		{"too large", leader, pathLastSeen, make([]byte, maxPeerBody+1), http.StatusRequestEntityTooLarge,
			`"code":"body_too_large"`},
		{"another path", leader, "/ingest/other", report, http.StatusNotFound, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			status, body := c.nodes[tt.node].post(tt.path, tt.body)
			if status != tt.status || !strings.Contains(string(body), tt.wantBody) {
				t.Errorf("response = %d %s, want %d with %q", status, body, tt.status, tt.wantBody)
			}
			if n := c.nodes[tt.node].server.TakeLastSeen(t.Context()); len(n) != 0 {
				t.Errorf("contacts = %v, want none", n)
			}
		})
	}
}

// TestContacts_KeepWorkersAliveAcrossLeaderChange tests that heartbeats to a follower keep a worker registered, and
// that a new leader restarts the 30 s timeout of a silent worker.
func TestContacts_KeepWorkersAliveAcrossLeaderChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 1, noFaults)
		c.createServers(nil)
		ctx, cancel := context.WithCancel(context.Background())
		var running sync.WaitGroup
		defer running.Wait()
		defer cancel()
		for _, n := range c.nodes {
			running.Go(func() { n.server.runPeriodicTasks(ctx) })
		}
		becomeLeader := func(id int) (stop func()) {
			c.elect(id)
			n := c.nodes[id]
			task := LivenessTask(LivenessOptions{
				Log:                 n,
				State:               n,
				TakeLastSeen:        n.server.TakeLastSeen,
				PutBack:             n.server.PutBackLastSeen,
				Probe:               portsRefuse,
				HealthCheckInterval: 5 * time.Second,
				WorkerTimeout:       30 * time.Second,
			})
			term, end := context.WithCancel(ctx)
			ended := make(chan error, 1)
			running.Go(func() { ended <- task.Run(term, c.nodes[id].Term()) })
			return func() {
				end()
				testutil.Must(t, <-ended)
			}
		}
		known := func(name string) bool {
			_, known := c.nodes[1].Registry().Worker(workerRef(name))
			return known
		}
		stop := becomeLeader(0)
		c.register("active", "silent")
		c.nodes[2].server.recordContact(workerRef("silent"), micros(time.Now()), true)
		heartbeatFor := func(seconds int) {
			for range seconds / 5 {
				c.nodes[2].server.recordContact(workerRef("active"), micros(time.Now()), true)
				time.Sleep(5 * time.Second)
			}
		}
		heartbeatFor(25)
		if !known("silent") {
			t.Fatal("the silent worker expired after 25 s, want it registered for 30 s")
		}
		stop()
		c.elect(noLeader)
		heartbeatFor(20)
		stop = becomeLeader(1)
		if !known("silent") || !known("active") {
			t.Fatal("a worker expired during the election, want both registered")
		}
		heartbeatFor(25)
		if !known("silent") {
			t.Error("the silent worker expired 25 s into the new term, want it registered for 30 s")
		}
		heartbeatFor(20)
		if known("silent") || !known("active") {
			t.Errorf("45 s into the new term: silent known = %t, active known = %t, want false and true",
				known("silent"), known("active"))
		}
		w, _ := c.nodes[0].Registry().Worker(workerRef("active"))
		if age := time.Since(time.UnixMicro(int64(w.LastHeartbeat))); age > 12*time.Second {
			t.Errorf("age of the last heartbeat = %v, want at most 12s", age)
		}
		stop()
	})
}

// TestContacts_FlushedOnClose tests that a follower sends its contacts to the leader before it stops.
func TestContacts_FlushedOnClose(t *testing.T) {
	c := newFakeCluster(t, 1, noFaults)
	c.createServers(nil)
	c.elect(0)
	c.register("i")
	ts := startServer(t, func(o *Options) {
		o.Submitter, o.State, o.Leader, o.LastSeenInterval = c.nodes[1], c.nodes[1], c.nodes[1], time.Hour
	})
	ts.dialHeartbeat().call(heartbeatMsg("i"))
	testutil.Must(t, ts.server.Close())
	got := c.nodes[0].server.TakeLastSeen(context.Background())
	if len(got) != 1 || got[0].WorkerRef != workerRef("i") || got[0].Heartbeat == 0 {
		t.Errorf("leader's contacts = %v, want the heartbeat of worker i", got)
	}
}
