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
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

const (
	timeout = 30 * time.Second
	check   = 10 * time.Second
	beat    = 5 * time.Second
	// longest is how long a server may stay listed after its last word: the timeout, a report's
	// age, and the time until the next check.
	longest = timeout + 3*time.Second + check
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

// node is a replica, and what its Tracker needs of it.
type node struct {
	*Tracker
	of        *fleet
	log       *memlog.Log
	directory *directory.Directory

	mu     sync.Mutex
	paused chan struct{} // not nil: it stands still until this is closed
	cut    bool          // its reports do not arrive
}

func newFleet(t *testing.T) *fleet {
	ctx, cancel := context.WithCancel(t.Context())
	f := &fleet{t: t, ctx: ctx}
	for i := range f.nodes {
		n := &node{of: f, directory: &directory.Directory{}}
		n.log = memlog.New(coordinator.Plane{Directory: n.directory})
		n.Tracker = New(Options{Log: n, Leader: n, Directory: n.directory, Timeout: timeout, CheckInterval: check})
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

// written is how many entries the log has.
func (f *fleet) written() int { return f.nodes[0].log.Len() }

// elect makes another replica lead, or nobody if n is nil.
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

func (f *fleet) leads() *node {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.leader
}

func (n *node) IsLeader() bool { return n.of.leads() == n }

func (n *node) Propose(_ context.Context, entry []byte) (cluster.Applied, error) {
	if !n.IsLeader() {
		return cluster.Applied{}, cluster.ErrNotLeader
	}
	n.of.commit(entry)
	return cluster.Applied{}, nil
}

func (n *node) AskLeader(_ context.Context, path string, body []byte) ([]byte, error) {
	n.mu.Lock()
	paused, cut := n.paused, n.cut
	n.mu.Unlock()
	if paused != nil {
		<-paused
	}
	leader := n.of.leads()
	switch {
	case leader == n:
		return nil, cluster.ErrIsLeader
	case leader == nil:
		return nil, cluster.ErrNoLeader
	case cut:
		return nil, errors.New("connection reset")
	}
	status, answer := leader.answer(path, body)
	if status != http.StatusOK {
		return nil, fmt.Errorf("answer %d: %s", status, answer)
	}
	return []byte(answer), nil
}

func (n *node) answer(path string, body []byte) (int, string) {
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
	stand := make(chan struct{})
	set := func(to chan struct{}) {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.paused = to
	}
	set(stand)
	return func() {
		set(nil)
		close(stand)
	}
}

// register registers a server anew and returns its lease.
func (f *fleet) register(id string) uint64 {
	lease := uint64(f.written()) + 1
	f.commit(coordinator.EncodeRegister(directory.Registration{ID: id, IP: "10.0.0.7", HTTPPort: 8080,
		Lease: lease, At: 1}, 0))
	return lease
}

// beats sends heartbeats of a server to one replica for a while.
func (f *fleet) beats(n *node, id string, lease uint64, during time.Duration) {
	for range during / beat {
		n.Heard(id, lease)
		time.Sleep(beat)
	}
}

func (f *fleet) want(when string, ids ...string) {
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

// A server that one follower alone hears stays, and one that is silent goes, not before its
// time and not long after. Nothing but that is in the log.
func TestTracker_OneFollowerAloneHears(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		lives := f.register("lives")
		f.register("silent")
		before := f.written()
		f.beats(f.nodes[2], "lives", lives, timeout)
		f.want("after the timeout", "lives", "silent")
		f.beats(f.nodes[2], "lives", lives, longest-timeout+beat+check) // the first check begins its period
		f.want("soon after", "lives")
		f.beats(f.nodes[2], "lives", lives, time.Hour)
		f.want("after an hour", "lives")
		if n := f.written() - before; n != 1 {
			t.Errorf("%d entries in the log, want the one that expires the silent server", n)
		}
	})
}

// A new leader knows of no silence, however often the leader changes.
func TestTracker_LeaderChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.register("silent")
		for i := range 6 {
			f.elect(f.nodes[i%2])
			time.Sleep(timeout - time.Second)
		}
		f.want("after six leaders", "silent")
		f.elect(nil)
		time.Sleep(time.Hour)
		f.elect(f.nodes[0])
		time.Sleep(timeout)
		f.want("after an hour without a leader", "silent")
		time.Sleep(longest - timeout)
		f.want("a period later")
	})
}

// Who has registered again has another lease, which has not been silent.
func TestTracker_RegisteredAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.register("a")
		f.elect(f.nodes[0])
		time.Sleep(timeout + time.Second)
		f.register("a")
		time.Sleep(timeout - time.Second)
		f.want("a period after the second registration", "a")
	})
}

// Reports that are lost are sent again, so that a server which fell silent meanwhile expires
// too late at worst.
func TestTracker_ReportsLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		lease := f.register("a")
		for range 20 {
			f.nodes[1].setCut(true)
			f.beats(f.nodes[1], "a", lease, timeout-beat)
			f.nodes[1].setCut(false)
			f.beats(f.nodes[1], "a", lease, beat)
		}
		f.want("one report in six arrives", "a")
		f.nodes[1].setCut(true)
		f.beats(f.nodes[1], "a", lease, longest+beat)
		f.want("none arrives")
		f.nodes[1].setCut(false)
		time.Sleep(2 * time.Second)
		if heard := f.nodes[1].heard.Take(); len(heard) != 0 {
			t.Errorf("notes about servers that are gone: %v", heard)
		}
	})
}

// A report that fails does not replace what was heard of the next registration meanwhile.
func TestTracker_RegisteredAgainDuringAReport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		n := f.nodes[1]
		first := f.register("a")
		resume := n.pause()
		n.Heard("a", first)
		time.Sleep(reportEvery + reportEvery/2) // nobody leads: the report fails when it goes on
		second := f.register("a")
		n.Heard("a", second)
		resume()
		synctest.Wait()
		if got := n.heard.Take(); got["a"] != second {
			t.Errorf("the next report has %v, want lease %d", got, second)
		}
	})
}

// A leader that was paused must not take its own absence for the servers'.
func TestTracker_PausedLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		a, b := f.register("a"), f.register("b")
		f.beats(f.nodes[0], "a", a, check)
		resume := f.nodes[0].pause()
		f.beats(f.nodes[0], "a", a, time.Hour)
		f.want("during the pause", "a", "b")
		resume()
		time.Sleep(beat) // until their next heartbeats
		f.want("after the pause", "a", "b")
		for range 2 * longest / beat {
			f.nodes[0].Heard("a", a)
			f.nodes[1].Heard("b", b)
			time.Sleep(beat)
		}
		f.want("both have spoken again", "a", "b")
		f.beats(f.nodes[0], "a", a, longest+beat)
		f.want("one has fallen silent", "a")
	})
}

// Ten thousand servers are judged together, and go in one entry.
func TestTracker_TenThousand(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		var leases []uint64
		for i := range directory.MaxServers {
			leases = append(leases, f.register(fmt.Sprint(i)))
		}
		before := f.written()
		for range time.Minute / beat {
			for i, lease := range leases {
				f.nodes[i%3].Heard(fmt.Sprint(i), lease)
			}
			time.Sleep(beat)
		}
		if n := len(f.nodes[1].directory.State().Servers); n != len(leases) {
			t.Fatalf("%d are left", n)
		}
		time.Sleep(longest)
		f.want("all fall silent")
		if n := f.written() - before; n != 1 {
			t.Errorf("%d entries, want one", n)
		}
	})
}

// With a check interval of 0, as in LMCache, nobody expires.
func TestTracker_NoChecks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.nodes[0].opts.CheckInterval = 0
		f.elect(f.nodes[0])
		f.register("a")
		time.Sleep(time.Hour)
		f.want("after an hour", "a")
	})
}

// The leader knows who sends heartbeats also before its next check, and if there are no checks.
func TestTracker_SilenceBetweenChecks(t *testing.T) {
	for _, interval := range []time.Duration{0, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			f := newFleet(t)
			f.nodes[0].opts.CheckInterval = interval
			f.elect(f.nodes[0])
			synctest.Wait()
			dies, lives := f.register("dies"), f.register("lives")
			f.beats(f.nodes[1], "dies", dies, beat)
			f.beats(f.nodes[1], "lives", lives, time.Minute)
			silence, err := f.nodes[2].Silence(t.Context())
			const most = beat + reportEvery // a report may come just before the leader's second ends
			if of, known := silence[lives]; err != nil || !known || of > most || silence[dies] < time.Minute {
				t.Errorf("checks every %s: silences %v (%v), want up to %s for %d, and a minute for %d",
					interval, silence, err, most, lives, dies)
			}
			f.register("dies")
			time.Sleep(max(interval, check))
			if silence, _ := f.nodes[2].Silence(t.Context()); silence[dies] != 0 {
				t.Errorf("checks every %s: a registration that has ended is still silent: %v", interval, silence)
			}
		})
	}
}

func TestPeerHandler_Refusals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		for _, c := range []struct {
			what   string
			node   int
			body   []byte
			status int
		}{
			{"no leader", 1, make([]byte, 8), http.StatusMisdirectedRequest},
			{"half a lease", 0, make([]byte, 12), http.StatusBadRequest},
			{"too many", 0, make([]byte, 8*directory.MaxServers+8), http.StatusRequestEntityTooLarge},
			{"a lease that nobody has", 0, make([]byte, 8), http.StatusOK},
		} {
			if status, text := f.nodes[c.node].answer(PeerPath, c.body); status != c.status {
				t.Errorf("%s: %d %s, want %d", c.what, status, text, c.status)
			}
		}
	})
}

// Every replica knows who has missed heartbeats, long before such a server expires.
func TestTracker_Quiet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		dies, lives := f.register("dies"), f.register("lives")
		both := func(during time.Duration, leases map[string]uint64) {
			for range during / beat {
				for id, lease := range leases {
					f.nodes[1].Heard(id, lease)
				}
				time.Sleep(beat)
			}
		}
		quiet := func(when string, want bool) {
			t.Helper()
			for i, n := range f.nodes {
				if n.directory.Quiet("dies") != want || n.directory.Quiet("lives") {
					t.Errorf("%s: replica %d takes the one for quiet: %t, the other: %t", when, i, !want,
						n.directory.Quiet("lives"))
				}
			}
		}
		both(time.Minute, map[string]uint64{"dies": dies, "lives": lives})
		quiet("both live", false)
		both(quietAfter+2*beat, map[string]uint64{"lives": lives})
		quiet("one is gone", true)
		f.want("but still registered", "dies", "lives")
		both(2*beat, map[string]uint64{"dies": dies, "lives": lives})
		quiet("it is back", false)
	})
}
