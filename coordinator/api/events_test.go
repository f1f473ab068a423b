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

// report is the body of a server's next batch: it stores one chunk.
func report(id string, seq int) string {
	return fmt.Sprintf(`{"batches":[{"instance_id":%q,"incarnation":1,"seq":%d,"event_type":"store","tier":"l1",
		"backend":"dram","entries":[
		{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},"size_bytes":1}]}]}`, id, seq, seq)
}

// stream returns what a replica knows of a server's events.
func (r *standing) stream(id string) (last int64, gap bool) {
	for _, s := range r.dir.Streams() {
		if s.Instance == id {
			return s.Seq, s.Gap
		}
	}
	return 0, false
}

// TestEvents_WithoutALeader: the first events are held for a while, all others are answered at
// once, and the next leader commits them in order.
func TestEvents_WithoutALeader(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		want(t, c.all[0].send(t, "POST", "/events", report("a", 1)), 200, `{"applied":1,"duplicates":0,"stale":0}`)
		c.cutOff()
		r := c.all[0]
		for seq := 2; seq <= 5; seq++ {
			began := time.Now()
			want(t, r.send(t, "POST", "/events", report("a", seq)), 200,
				`{"applied":0,"duplicates":0,"stale":0,"queued":1}`)
			if took := time.Since(began); seq == 2 && took != eventsCommitTimeout || seq > 2 && took > 0 {
				t.Errorf("number %d is answered after %v", seq, took)
			}
		}
		// Who asks for certainty gets a refusal, and repeats: the first attempt leaves nothing.
		want(t, r.send(t, "POST", "/events", report("a", 6), rest.HeaderCommit, "1"), 503, "")
		if w := r.send(t, "GET", "/status", ""); !strings.Contains(w.Body.String(), `"requests_held":5`) ||
			!strings.Contains(w.Body.String(), `"servers":1,"waiting_seconds":6`) {
			t.Error(w.Body)
		}
		c.net.HealAll()
		c.ready()
		w := r.send(t, "POST", "/events", report("a", 6), rest.HeaderCommit, "1")
		want(t, w, 200, `{"applied":1,"duplicates":0,"stale":0}`)
		for _, r := range c.all {
			r.see(t, w)
			if last, gap := r.stream("a"); last != 6 || gap || r.dir.Chunks().Keys() != 6 {
				t.Errorf("%s: last %d, gap %v, %d keys", r.id, last, gap, r.dir.Chunks().Keys())
			}
		}
	})
}

// TestEvents_LongOutage: one thread empties LMCache's event bus, which holds 10 000 events, and
// waits for each answer. What finds the bus full is gone without a trace.
func TestEvents_LongOutage(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		c.cutOff()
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
			t.Errorf("%d events were dropped", dropped)
		}
		c.net.HealAll()
		c.ready()
		want(t, r.send(t, "POST", "/events", report("a", seq+1), rest.HeaderCommit, "1"), 200,
			`{"applied":1,"duplicates":0,"stale":0}`)
		if last, gap := r.stream("a"); last != int64(seq+1) || gap {
			t.Errorf("last %d of %d, gap %v", last, seq+1, gap)
		}
	})
}

// TestEvents_Takeovers: while leadership moves again and again, nothing is lost and nobody waits
// for longer than LMCache's clients do.
func TestEvents_Takeovers(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		ended := make(chan int)
		for i, r := range c.all {
			go func() {
				id, seq := fmt.Sprint("server-", i), 0
				for began := time.Now(); time.Since(began) < 12*time.Second; time.Sleep(150 * time.Millisecond) {
					seq++
					asked := time.Now()
					w := r.send(t, "POST", "/events", report(id, seq))
					if w.Code != 200 || time.Since(asked) > 1900*time.Millisecond {
						t.Errorf("%d %s after %v", w.Code, w.Body, time.Since(asked))
					}
				}
				ended <- seq
			}()
		}
		for i := range 6 {
			time.Sleep(time.Second)
			leader, others := c.places()
			if i%3 == 0 { // it is cut off: nothing is handed over
				c.net.Partition([]string{leader.id}, []string{others[0].id, others[1].id})
				time.Sleep(time.Second)
				c.net.HealAll()
				c.ready()
			} else if err := leader.node.Transfer(t.Context(), ""); err != nil {
				t.Error(err)
			}
		}
		for range c.all {
			if n := <-ended; n < 30 {
				t.Errorf("only %d requests", n)
			}
		}
		time.Sleep(5 * time.Second)
		for _, r := range c.all {
			if n := r.dir.BatchStats(); n.Missing+n.Late != 0 || r.outbox.Stats().Bytes != 0 {
				t.Errorf("%s: %+v, %+v", r.id, n, r.outbox.Stats())
			}
			for i := range c.all {
				if _, gap := r.stream(fmt.Sprint("server-", i)); gap {
					t.Errorf("%s: events of server %d are lost", r.id, i)
				}
			}
		}
	})
}

// TestEvents_Limits: what cannot be taken is refused as a whole, at once and in words.
func TestEvents_Limits(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		c.all[0].stop() // as at the end of a stop
		w := r.send(t, "POST", "/events", report("a", 1))
		if want(t, w, 503, ""); !strings.Contains(w.Body.String(), outbox.ErrClosed.Error()) ||
			w.Header().Get("Retry-After") == "" {
			t.Error(w.Body, w.Header())
		}
		c.all[0].stop = func() {}
		want(t, r.send(t, "POST", "/events", `{"batches":`), 422, "")
	})
}

// TestEvents_SignsOfLife: a server that reports lives, and one that never registered is not
// told to anybody.
func TestEvents_SignsOfLife(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		r.heard = nil
		want(t, r.send(t, "POST", "/events", report("mp-1", 1)), 200, "")
		want(t, r.send(t, "POST", "/events", report("stranger", 1)), 200, "")
		if fmt.Sprint(r.heard) != "[mp-1]" {
			t.Error(r.heard)
		}
	})
}

// behind is a node whose replica applies entries much later.
type behind struct{ Node }

func (b behind) Read(ctx context.Context, r cluster.Read) (cluster.Freshness, error) {
	if r.MinIndex == 0 {
		return b.Node.Read(ctx, r)
	}
	<-ctx.Done()
	return cluster.Freshness{}, cluster.ErrStale
}

// TestEvents_AtAReplicaThatIsBehind: events that are in the log are answered soon.
func TestEvents_AtAReplicaThatIsBehind(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		began := time.Now()
		want(t, c.all[0].send(t, "POST", "/events", report("a", 1)), 200, `{"applied":1,"duplicates":0,"stale":0}`)
		if took := time.Since(began); took > 2*eventsApplyTimeout {
			t.Errorf("answered after %v", took)
		}
	}, func(o *Options) { o.Node = behind{o.Node} })
}

// TestEvents_LateTurn: a large body that had to wait for its turn is still awaited until it is in
// the log, if its sender wants to know.
func TestEvents_LateTurn(t *testing.T) {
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
