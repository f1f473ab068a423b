package ingest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// stubFollower is the Leader of a replica that is always a follower. The test supplies the leader's responses.
type stubFollower struct {
	askLeader func(ctx context.Context, path string, body []byte) ([]byte, error)
}

func (stubFollower) IsLeader() bool { return false }
func (stubFollower) Term() uint64   { return 1 }

func (l stubFollower) CallLeader(ctx context.Context, path string, body []byte) ([]byte, error) {
	return l.askLeader(ctx, path, body)
}

// sleepBetween sleeps for a random whole number of milliseconds in [from, to).
func sleepBetween(rng *rand.Rand, from, to time.Duration) {
	time.Sleep(from + time.Duration(rng.IntN(int((to-from).Milliseconds())))*time.Millisecond)
}

// adoptWorkers registers workers by heartbeat, so that they need a full sync. It also records the three nodes as
// members.
func (c *fakeCluster) adoptWorkers(names ...string) {
	b := fsm.NewBatch(newSession())
	for _, name := range names {
		b.Register(registry.Registration{WorkerRef: workerRef(name), IP: "10.0.0.1", Port: 1, At: micros(time.Now()),
			ByHeartbeat: true})
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for id := range c.nodes {
		c.commit(fsm.EncodeSetMember(registry.Member{NodeID: fmt.Sprint(id)}))
	}
	c.commit(b.Encode(1, micros(time.Now())))
}

// TestSyncSlots_LimitIsClusterWide tests that at most MaxSyncs syncs run at once and every worker gets its turn, while
// heartbeats go to random replicas and leaders change.
func TestSyncSlots_LimitIsClusterWide(t *testing.T) {
	const workers, maxSyncs = 40, 3
	for seed := range uint64(5) {
		synctest.Test(t, func(t *testing.T) {
			c := newFakeCluster(t, seed, noFaults)
			c.createServers(func(_ int, o *Options) { o.MaxSyncs = maxSyncs })
			c.elect(0)
			names := numberedNames("w", workers)
			c.adoptWorkers(names...)
			ctx, cancel := context.WithCancel(context.Background())
			var running sync.WaitGroup
			for _, n := range c.nodes {
				running.Go(func() { n.server.runPeriodicTasks(ctx) })
			}
			heartbeat := func(rng *rand.Rand, name string) (syncRequested bool) {
				return len(c.nodes[rng.IntN(3)].server.heartbeatCommands(ctx, workerRef(name))) > 0
			}
			number := uint64(1)
			commit := func(put func(*fsm.Batch)) {
				b := fsm.NewBatch(registry.SessionID{9})
				put(b)
				c.mu.Lock()
				defer c.mu.Unlock()
				number++
				c.commit(b.Encode(number, micros(time.Now())))
			}

			// Each worker sends heartbeats until it is asked to sync, starts within 5 s, and takes 5 to 15 s.
			var working sync.WaitGroup
			for i, name := range names {
				rng := rand.New(rand.NewPCG(seed, uint64(i)))
				working.Go(func() {
					for {
						sleepBetween(rng, time.Second, 4*time.Second)
						if !heartbeat(rng, name) {
							continue
						}
						sleepBetween(rng, 0, 5*time.Second)
						stream := registry.StreamRef{WorkerRef: workerRef(name), Location: registry.CPULocation}
						commit(func(b *fsm.Batch) {
							b.SyncStart(registry.SyncStart{Stream: stream, SyncID: name, BatchCount: 0,
								At: micros(time.Now())})
						})
						sleepBetween(rng, 5*time.Second, 15*time.Second)
						commit(func(b *fsm.Batch) {
							b.SyncEnd(registry.SyncEnd{Stream: stream, SyncID: name, At: micros(time.Now())})
						})
						return
					}
				})
			}

			// Change the leader every 10 to 60 s.
			running.Go(func() {
				rng := rand.New(rand.NewPCG(seed, 99))
				for {
					select {
					case <-ctx.Done():
						return
					case <-time.After(time.Duration(10000+rng.IntN(50000)) * time.Millisecond):
						c.elect(noLeader)
						sleepBetween(rng, 0, 1500*time.Millisecond)
						c.elect(rng.IntN(3))
					}
				}
			})

			// Sample the number of running syncs.
			peak := 0
			running.Go(func() {
				for {
					select {
					case <-ctx.Done():
						return
					case <-time.After(100 * time.Millisecond):
						peak = max(peak, c.nodes[0].Registry().Totals().SyncingWorkers)
					}
				}
			})
			start := time.Now()
			working.Wait()
			cancel()
			running.Wait()
			if peak != maxSyncs {
				t.Errorf("seed %d: peak of concurrent syncs = %d, want %d", seed, peak, maxSyncs)
			}
			requests := uint64(0)
			for _, n := range c.nodes {
				requests += n.server.Stats().SyncsRequested
			}
			if requests != workers {
				t.Errorf("seed %d: got %d commands counted, want %d", seed, requests, workers)
			}
			t.Logf("seed %d: %d workers in %v", seed, workers, time.Since(start).Round(time.Second))
		})
	}
}

// TestSyncSlots_NewLeaderWaits tests that a new leader grants no slots for newTermDelay, because it does not know its
// predecessor's grants.
func TestSyncSlots_NewLeaderWaits(t *testing.T) {
	now := time.Unix(1000, 0)
	c := newFakeCluster(t, 1, noFaults)
	c.createServers(func(_ int, o *Options) { o.Now = func() time.Time { return now } })
	c.elect(1)
	c.adoptWorkers("a", "b")
	leader := c.nodes[1].server
	if got := leader.grantSlot(workerRef("a")); got.Granted {
		t.Errorf("at the start of the term: got %+v, want no grant", got)
	}
	now = now.Add(newTermDelay)
	if got := leader.grantSlot(workerRef("a")); !got.Granted || got.Reason != registry.ReasonReRegistered {
		t.Errorf("after %v: got %+v, want granted", newTermDelay, got)
	}
	c.elect(1)
	if got := leader.grantSlot(workerRef("b")); got.Granted {
		t.Error("at the start of the next term: got a grant for b, want none")
	}
	if got := leader.grantSlot(workerRef("a")); !got.Granted {
		t.Error("at the start of the next term: got no grant for a, want it to keep its slot")
	}
}

// TestSyncSlots_BackoffSurvivesLeaderChange tests that every leader applies the same backoff after aborted syncs,
// because they are recorded in the log.
func TestSyncSlots_BackoffSurvivesLeaderChange(t *testing.T) {
	now := time.Now()
	c := newFakeCluster(t, 1, noFaults)
	c.createServers(func(_ int, o *Options) { o.Now = func() time.Time { return now } })
	c.elect(0)
	c.adoptWorkers("a", "b")
	now = now.Add(time.Second)
	stream := registry.StreamRef{WorkerRef: workerRef("a"), Location: registry.CPULocation}
	commit := func(entry []byte) {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.commit(entry)
	}
	// Three syncs time out.
	for i := range 3 {
		b := fsm.NewBatch(newSession())
		b.SyncStart(registry.SyncStart{Stream: stream, SyncID: fmt.Sprint(i), BatchCount: 1, At: micros(now)})
		commit(b.Encode(1, micros(now)))
		now = now.Add(registrySyncTimeout + time.Second)
		commit(fsm.EncodeLivenessReport(registry.LivenessReport{At: micros(now)}))
	}
	failedAt := now
	for _, leader := range []int{1, 2} {
		c.elect(leader)
		s := c.nodes[leader].server
		s.grantSlot(workerRef("a")) // starts newTermDelay
		now = now.Add(newTermDelay)
		if got := s.grantSlot(workerRef("a")); got.Granted {
			t.Errorf("leader %d after %v: got %+v, want no grant", leader, now.Sub(failedAt), got)
		}
	}
	if got := c.nodes[2].server.grantSlot(workerRef("b")); !got.Granted {
		t.Errorf("worker b: got %+v, want a grant", got)
	}
	now = failedAt.Add(syncBackoff(3) - time.Millisecond)
	if got := c.nodes[2].server.grantSlot(workerRef("a")); got.Granted {
		t.Errorf("just before the backoff of %v ends: got %+v, want no grant", syncBackoff(3), got)
	}
	now = failedAt.Add(syncBackoff(3))
	if got := c.nodes[2].server.grantSlot(workerRef("a")); !got.Granted || got.Reason != registry.ReasonSyncFailed {
		t.Errorf("after the backoff: got %+v, want a grant for the failed sync", got)
	}
}

// TestSyncSlots_FollowerNeedsGrant tests that a follower requests a sync from a worker only if the leader has granted a
// slot.
func TestSyncSlots_FollowerNeedsGrant(t *testing.T) {
	for name, tt := range map[string]struct {
		response       string // the leader's
		err            error
		wantGranted    bool
		wantUnanswered uint64
	}{
		"timeout":          {err: context.DeadlineExceeded, wantUnanswered: 1},
		"invalid response": {response: "x", wantUnanswered: 1},
		"denied":           {response: `{"granted":false}`},
		"granted":          {response: `{"granted":true,"reason":"r"}`, wantGranted: true},
	} {
		t.Run(name, func(t *testing.T) {
			c := newFakeCluster(t, 1, noFaults)
			c.createServers(func(_ int, o *Options) {
				o.Leader = stubFollower{func(context.Context, string, []byte) ([]byte, error) {
					return []byte(tt.response), tt.err
				}}
			})
			c.adoptWorkers("a")
			s := c.nodes[2].server
			commands := s.heartbeatCommands(t.Context(), workerRef("a"))
			granted := len(commands) == 1
			if granted != tt.wantGranted || (granted && *commands[0].Reason != "r") {
				t.Errorf("commands = %+v, want granted = %t", commands, tt.wantGranted)
			}
			if n := s.Stats().SlotsUnanswered; n != tt.wantUnanswered {
				t.Errorf("SlotsUnanswered = %d, want %d", n, tt.wantUnanswered)
			}
		})
	}
}

// TestSyncSlots_FollowerLimitsRequests tests that at most maxSlotRequests heartbeats wait for the leader, and that the
// others return immediately.
func TestSyncSlots_FollowerLimitsRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 1, noFaults)
		c.createServers(func(_ int, o *Options) {
			o.Leader = stubFollower{
				func(ctx context.Context, _ string, _ []byte) ([]byte, error) { <-ctx.Done(); return nil, ctx.Err() },
			}
		})
		c.adoptWorkers("a")
		s := c.nodes[2].server
		done := make(chan struct{}, 1000)
		for range cap(done) {
			go func() { s.heartbeatCommands(t.Context(), workerRef("a")); done <- struct{}{} }()
		}
		synctest.Wait()
		if waiting := cap(done) - len(done); waiting != maxSlotRequests {
			t.Errorf("%d of %d heartbeats are waiting, want %d", waiting, cap(done), maxSlotRequests)
		}

		time.Sleep(leaderrpc.Timeout)
		synctest.Wait()
		if n := s.Stats().SlotsUnanswered; len(done) != cap(done) || n != maxSlotRequests {
			t.Errorf("got %d responses and SlotsUnanswered = %d, want %d and %d",
				len(done), n, cap(done), maxSlotRequests)
		}
	})
}

// TestPeerHandler_SyncSlot tests that the leader grants a free slot to a worker that needs a sync, and rejects invalid
// requests. The cases run in order.
func TestPeerHandler_SyncSlot(t *testing.T) {
	c := newFakeCluster(t, 1, noFaults)
	c.createServers(func(_ int, o *Options) { o.MaxSyncs = 1 })
	const leader, follower = 0, 1
	c.elect(leader)
	b := fsm.NewBatch(newSession())
	for _, name := range []string{"a", "b"} {
		b.Register(registry.Registration{WorkerRef: workerRef(name), IP: "10.0.0.1", Port: 1, At: 1, ByHeartbeat: true})
	}
	c.mu.Lock()
	c.commit(b.Encode(1, 1)) // Without other members, newTermDelay does not apply.
	c.mu.Unlock()
	for _, tt := range []struct {
		name     string
		node     int
		body     string
		status   int
		wantBody string
	}{
		{"granted", leader, `{"instance":"a","worker":1}`, http.StatusOK,
			`{"granted":true,"reason":"worker_re_registered"}`},
		{"repeated", leader, `{"instance":"a","worker":1}`, http.StatusOK, `"granted":true`},
		{"no free slot", leader, `{"instance":"b","worker":1}`, http.StatusOK, `{"granted":false}`},
		{"no sync needed", leader, `{"instance":"c","worker":1}`, http.StatusOK, `{"granted":false}`},
		{"sent to a follower", follower, `{"instance":"a","worker":1}`, http.StatusMisdirectedRequest, "not_leader"},
		{"invalid JSON", leader, `{`, http.StatusBadRequest, "invalid"},
		{"no instance", leader, `{}`, http.StatusBadRequest, "0 bytes"},
		{"a long name", leader, `{"instance":"` + strings.Repeat("x", fsm.MaxName+1) + `"}`, http.StatusBadRequest,
			"1025 bytes"},
	} {
		status, response := c.nodes[tt.node].post(pathSyncSlot, []byte(tt.body))
		if status != tt.status || !strings.Contains(string(response), tt.wantBody) {
			t.Errorf("%s: got answer %d %s, want %d with %s", tt.name, status, response, tt.status, tt.wantBody)
		}
	}
}

// TestRouter_HeartbeatWaitsForTheLeader tests that on a follower, a heartbeat that needs a sync slot waits for the
// leader. It delays the later responses on its own connection, but not other connections.
func TestRouter_HeartbeatWaitsForTheLeader(t *testing.T) {
	requests, leaderResult := make(chan slotRequest, 1), make(chan error)
	ts := startServer(t, func(o *Options) {
		o.Leader = stubFollower{func(_ context.Context, path string, body []byte) ([]byte, error) {
			if path != pathSyncSlot {
				return nil, nil
			}
			var req slotRequest
			if err := json.Unmarshal(body, &req); err != nil {
				return nil, err
			}
			requests <- req
			select {
			case err := <-leaderResult:
				if err != nil {
					return nil, err
				}
				return json.Marshal(slotResponse{Granted: true, Reason: "because"})
			case <-t.Context().Done(): // The request's own timeout could expire on a busy machine.
				return nil, t.Context().Err()
			}
		}}
	})
	d := ts.dialReply()
	for _, tt := range []struct {
		leaderErr    error
		wantCommands int
	}{
		{leaderErr: nil, wantCommands: 1},
		{leaderErr: errors.New("connection reset"), wantCommands: 0},
	} {
		d.sendRequest(heartbeatMsg("i"))
		d.sendRequest(&lmcache.BatchedP2PLookupMsg{Hashes: []lmcache.Key{1}})
		if req := <-requests; req != (slotRequest{"i", 1}) {
			t.Fatalf("slot request = %+v, want worker i/1", req)
		}
		other := ts.dialReply()
		for range 3 {
			other.call(&lmcache.BatchedP2PLookupMsg{Hashes: []lmcache.Key{1}})
		}
		testutil.Must(t, d.sock.SetRcvtimeo(20*time.Millisecond))
		if _, err := d.sock.RecvMessageBytes(0); err == nil {
			t.Fatal("got a response before the leader replied, want none")
		}
		testutil.Must(t, d.sock.SetRcvtimeo(waitTimeout))
		leaderResult <- tt.leaderErr
		resp, ok := d.receive().(*lmcache.HeartbeatRetMsg)
		want := tt.wantCommands
		if !ok || len(resp.Commands) != want || want == 1 && *resp.Commands[0].Reason != "because" {
			t.Fatalf("heartbeat: got %+v, want %d commands", resp, want)
		}
		wantType(t, d.receive(), "BatchedP2PLookupRetMsg")
	}
}
