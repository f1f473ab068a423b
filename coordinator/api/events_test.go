package api

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// report returns a POST /events body with one batch, in which server id stores one chunk.
func report(id string, seq int) string {
	return fmt.Sprintf(`{"batches":[{"instance_id":%q,"incarnation":1,"seq":%d,"event_type":"store","tier":"l1",
		"backend":"dram","entries":[
		{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},"size_bytes":1}]}]}`, id, seq, seq)
}

// stream returns the last sequence number of a server's event stream at this replica, and whether the stream has a gap.
func (r *testReplica) stream(id string) (last int64, gap bool) {
	for _, s := range r.dir.Streams() {
		if s.Instance == id {
			return s.Seq, s.Gap
		}
	}
	return 0, false
}

// Only the first request waits for the commit timeout. Later requests get an immediate response.
func TestEvents_AreQueuedWithoutLeaderAndCommittedInOrder(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		want(t, c.all[0].send(t, "POST", "/events", report("a", 1)), 200, `{"applied":1,"duplicates":0,"stale":0}`)
		c.isolateAll()
		r := c.all[0]
		for seq := 2; seq <= 5; seq++ {
			start := time.Now()
			want(t, r.send(t, "POST", "/events", report("a", seq)), 200,
				`{"applied":0,"duplicates":0,"stale":0,"queued":1}`)
			if took := time.Since(start); seq == 2 && took != eventsCommitTimeout || seq > 2 && took > 0 {
				t.Errorf("batch %d: got a response after %v, want %v for batch 2 and no delay for later batches",
					seq, took, eventsCommitTimeout)
			}
		}
		// A client that requires a commit gets 503 and retries. The failed attempt must leave nothing in the outbox.
		want(t, r.send(t, "POST", "/events", report("a", 6), rest.HeaderCommit, "1"), 503, "")
		if w := r.send(t, "GET", "/status", ""); !strings.Contains(w.Body.String(), `"requests_held":5`) ||
			!strings.Contains(w.Body.String(), `"servers":1,"waiting_seconds":6`) {
			t.Errorf("got status %s, want 5 held requests and 1 server that has waited for 6 s", w.Body)
		}
		c.net.HealAll()
		c.waitReady()
		w := r.send(t, "POST", "/events", report("a", 6), rest.HeaderCommit, "1")
		want(t, w, 200, `{"applied":1,"duplicates":0,"stale":0}`)
		for _, r := range c.all {
			r.waitForIndex(t, w)
			if last, gap := r.stream("a"); last != 6 || gap || r.dir.Chunks().Keys() != 6 {
				t.Errorf("%s: got last batch %d, gap %v and %d keys; want 6, false and 6",
					r.id, last, gap, r.dir.Chunks().Keys())
			}
		}
	})
}

// One thread drains LMCache's event bus, which holds 10,000 events, and waits for each response. LMCache silently drops
// events while the bus is full.
func TestEvents_LongOutageDoesNotOverflowSendersEventBus(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		c.isolateAll()
		bus, dropped := make(chan int, 10_000), 0
		go func() {
			defer close(bus)
			for i := range 45_000 {
				if i%20 == 0 {
					time.Sleep(20 * time.Millisecond)
				}
				select {
				case bus <- i:
				default:
					dropped++
				}
			}
		}()
		r, seq, flushed := c.all[0], 0, time.Now()
		for range bus {
			if time.Since(flushed) >= time.Second {
				flushed, seq = time.Now(), seq+1
				want(t, r.send(t, "POST", "/events", report("a", seq)), 200, "")
			}
		}
		if dropped > 0 {
			t.Errorf("got %d dropped events, want 0", dropped)
		}
		c.net.HealAll()
		c.waitReady()
		want(t, r.send(t, "POST", "/events", report("a", seq+1), rest.HeaderCommit, "1"), 200,
			`{"applied":1,"duplicates":0,"stale":0}`)
		if last, gap := r.stream("a"); last != int64(seq+1) || gap {
			t.Errorf("got last batch %d and gap %v, want %d and no gap", last, gap, seq+1)
		}
	})
}

func TestEvents_LeaderChangesLoseNothingAndMeetClientTimeout(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		ended := make(chan int)
		for i, r := range c.all {
			go func() {
				id, seq := fmt.Sprint("server-", i), 0
				for start := time.Now(); time.Since(start) < 12*time.Second; time.Sleep(150 * time.Millisecond) {
					seq++
					sentAt := time.Now()
					w := r.send(t, "POST", "/events", report(id, seq))
					if w.Code != 200 || time.Since(sentAt) > 1900*time.Millisecond {
						t.Errorf("got %d %s after %v, want 200 within 1.9s", w.Code, w.Body, time.Since(sentAt))
					}
				}
				ended <- seq
			}()
		}
		for i := range 6 {
			time.Sleep(time.Second)
			leader, followers := c.leaderAndFollowers()
			if i%3 == 0 { // Isolate the leader, so that there is no graceful transfer.
				c.net.Partition([]string{leader.id}, []string{followers[0].id, followers[1].id})
				time.Sleep(time.Second)
				c.net.HealAll()
				c.waitReady()
			} else if err := leader.node.Transfer(t.Context(), ""); err != nil {
				t.Error(err)
			}
		}
		for range c.all {
			if n := <-ended; n < 30 {
				t.Errorf("got %d requests from one server, want at least 30", n)
			}
		}
		time.Sleep(5 * time.Second)
		for _, r := range c.all {
			if n := r.dir.BatchStats(); n.Missing+n.Late != 0 || r.outbox.Stats().Bytes != 0 {
				t.Errorf("%s: got batch stats %+v and outbox stats %+v, want no missing, late or queued batches",
					r.id, n, r.outbox.Stats())
			}
			for i := range c.all {
				if _, gap := r.stream(fmt.Sprint("server-", i)); gap {
					t.Errorf("%s: got a gap in the events of server %d, want none", r.id, i)
				}
			}
		}
	})
}

func TestEvents_RejectsMalformedBodyAndRequestDuringShutdown(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		c.all[0].stop() // Close the outbox, as a shutdown does.
		w := r.send(t, "POST", "/events", report("a", 1))
		want(t, w, 503, "")
		if !strings.Contains(w.Body.String(), outbox.ErrClosed.Error()) ||
			w.Header().Get("Retry-After") == "" {
			t.Errorf("got %s with headers %v, want outbox.ErrClosed and Retry-After", w.Body, w.Header())
		}
		c.all[0].stop = func() {}
		want(t, r.send(t, "POST", "/events", `{"batches":`), 422, "")
	})
}

func TestEvents_CountAsHeartbeatsOfRegisteredServersOnly(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		r.heartbeats = nil
		want(t, r.send(t, "POST", "/events", report("mp-1", 1)), 200, "")
		want(t, r.send(t, "POST", "/events", report("stranger", 1)), 200, "")
		if fmt.Sprint(r.heartbeats) != "[mp-1]" {
			t.Errorf("got heartbeats %q, want one from mp-1", r.heartbeats)
		}
	})
}

// laggingNode is a Node on which every read with a minimum index times out.
type laggingNode struct{ Node }

func (b laggingNode) Read(ctx context.Context, r cluster.Read) (cluster.Freshness, error) {
	if r.MinIndex == 0 {
		return b.Node.Read(ctx, r)
	}
	<-ctx.Done()
	return cluster.Freshness{}, cluster.ErrStale
}

func TestEvents_LaggingReplicaRespondsSoonAfterCommit(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		start := time.Now()
		want(t, c.all[0].send(t, "POST", "/events", report("a", 1)), 200, `{"applied":1,"duplicates":0,"stale":0}`)
		if took := time.Since(start); took > 2*eventsApplyTimeout {
			t.Errorf("got a response after %v, want at most %v", took, 2*eventsApplyTimeout)
		}
	}, func(o *Options) { o.Node = laggingNode{o.Node} })
}

func TestEvents_CommitIsAwaitedAfterLongWaitForDecodeSlot(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		for range cap(r.api.largeDecodeSlots) {
			r.api.largeDecodeSlots <- struct{}{}
		}
		time.AfterFunc(2*replica.DefaultHold, func() {
			for range cap(r.api.largeDecodeSlots) {
				<-r.api.largeDecodeSlots
			}
		})
		large := strings.Replace(report("a", 1), `"entries"`,
			`"new":"`+strings.Repeat("x", largeEventsBodyBytes)+`","entries"`, 1)
		want(t, r.send(t, "POST", "/events", large, rest.HeaderCommit, "1"), 200,
			`{"applied":1,"duplicates":0,"stale":0}`)
	})
}
