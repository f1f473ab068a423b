package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

func mustSubmit(t *testing.T, n *simNode, entry []byte) Applied {
	t.Helper()
	applied, err := n.Submit(testContext(t), entry)
	testutil.Must(t, err)
	return applied
}

// corruptBatch returns a batch with a wrong checksum.
func corruptBatch() []byte {
	entry := registerBatch(9, 1, 0)
	entry[len(entry)-1]++
	return entry
}

// TestSubmit_SameOnEveryReplica tests that Submit has the same results and errors on a follower as on the leader,
// except that a follower forwards only idempotent entries.
func TestSubmit_SameOnEveryReplica(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{tune: func(o *Options) { o.MaxEntry = 2000 }})
		leader, follower := c.waitLeader(), c.followers()[0]
		for i, n := range c.nodes() {
			entry := registerBatch(byte(i+1), 1, i)
			first := mustSubmit(t, n, entry)
			if result := first.Result.(fsm.BatchResult); first.Index == 0 || result.Duplicate ||
				len(result.Records) != 1 {
				t.Errorf("%s: got %+v, want one applied record", n.id, first)
			}
			second := mustSubmit(t, n, entry)
			if !second.Result.(fsm.BatchResult).Duplicate || second.Index <= first.Index {
				t.Errorf("%s: got %+v for a repeated batch, want a duplicate at a later index", n.id, second)
			}
			for _, other := range c.nodes() {
				testutil.Must(t, other.state.WaitApplied(testContext(t), first.Index))
				_, ok := other.state.Registry().Worker(registry.WorkerRef{Instance: "vllm-0", Worker: int64(i)})
				wantEqual(t, "worker is registered on "+other.id, ok, true)
			}

			_, err := n.Submit(testContext(t), make([]byte, 2001))
			wantError(t, "oversized entry on "+n.id, err, ErrTooLarge)
			_, err = n.Submit(testContext(t), corruptBatch())
			wantError(t, "corrupt entry on "+n.id, err, ErrInvalid)
			_, err = n.Submit(canceledContext(), registerBatch(9, 2, 0))
			wantNotProposed(t, "canceled context on "+n.id, err, context.Canceled)
		}

		notIdempotent := fsm.EncodeLivenessReport(registry.LivenessReport{At: now()})
		mustSubmit(t, leader, notIdempotent)
		for _, entry := range [][]byte{notIdempotent, {}} {
			_, err := follower.Submit(testContext(t), entry)
			wantError(t, "forwarding an entry that is not idempotent", err, ErrInvalid)
		}

		forwarded := follower.Counters().Forwarded
		wantEqual(t, "Forwarded.Applied", forwarded.Applied, 2)
		wantEqual(t, "Forwarded.Seconds.Count", forwarded.Seconds.Count, 2)
		wantEqual(t, "Forwarded.Unknown", forwarded.Unknown, 0)
		wantAtLeast(t, "Forwarded.Rejected", forwarded.Rejected, 2)
		wantAtLeast(t, "PeerRequests of the leader", leader.Counters().PeerRequests, 4)

		mustClose(t, follower)
		_, err := follower.Submit(t.Context(), notIdempotent)
		wantError(t, "Submit after Close", err, ErrStopped)
	})
}

// TestSubmit_ExactlyOnceAcrossTransfers tests that batches that are submitted over TCP, and retried while leadership
// moves, are applied exactly once and in order.
//
//test:race nightly
func TestSubmit_ExactlyOnceAcrossTransfers(t *testing.T) {
	t.Parallel()
	c := startRealCluster(t, realOptions{})
	c.waitLeader()
	stop := make(chan struct{})
	var wg sync.WaitGroup
	streams := make([]registry.StreamRef, len(c.nodes()))
	acked := make([]int64, len(c.nodes()))
	for i, n := range c.nodes() {
		streams[i] = registry.StreamRef{Instance: fmt.Sprintf("vllm-%d", i),
			Location: "LocalCPUBackend"}
		wg.Go(func() {
			b := fsm.NewBatch(registry.SessionID{byte(i + 1)})
			for number := uint64(1); ; number++ {
				select {
				case <-stop:
					return
				default:
				}
				b.Reset()
				if number == 1 {
					b.Register(registry.Registration{WorkerRef: streams[i].WorkerRef, IP: "10.0.0.1",
						Port: 9000, At: now()})
				}
				b.Ops(registry.Ops{Stream: streams[i], Keys: []registry.Key{registry.Key(number)},
					Evict: registry.Bitmap{0}, First: acked[i], Numbered: true, At: now()})
				for {
					_, err := n.Submit(testContext(t), b.Encode(number, now()))
					if err == nil {
						break
					}
					if !errors.Is(err, ErrUnknownOutcome) && !errors.Is(err, ErrNoLeader) {
						t.Errorf("Submit on %s: got %v, want success or a retryable error", n.id, err)
						return
					}
				}
				acked[i]++
			}
		})
	}
	for transfers := 0; transfers < 4; {
		leader := c.waitLeader()
		if err := leader.Transfer(testContext(t), ""); err != nil {
			t.Logf("transfer: %v", err) // It can time out on a busy machine.
		} else {
			transfers++
		}
		leader = c.waitLeader()
		before := leader.Counters().Applied
		waitUntil(t, "the leader applies more batches", func() bool {
			return leader.Counters().Applied > before+10 || !leader.IsLeader()
		})
	}
	close(stop)
	wg.Wait()
	leader := c.waitLeader()
	a, err := leader.Propose(testContext(t), noopEntry())
	testutil.Must(t, err)
	for _, n := range c.nodes() {
		testutil.Must(t, n.machine.WaitApplied(testContext(t), a.Index))
		for i, s := range streams {
			loc, ok := locationInfo(n.opts.FSM.(*fsm.FSM).Registry(), s)
			if !ok || loc.NextSeq != acked[i] || loc.Keys != acked[i] || loc.Gaps != 0 || loc.Lossy {
				t.Errorf("%s, stream %d: got %+v, %v, want %d keys without gaps", n.id, i, loc, ok, acked[i])
			}
		}
	}
	t.Logf("%v batches", acked)
}

// TestSubmit_LeaderIsolated tests that a forwarded entry waits for an isolated leader only until another one is
// elected. Its outcome is then unknown, unless it had not been sent yet and went to the new leader.
func TestSubmit_LeaderIsolated(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 3, latency: time.Millisecond})
		leader := c.waitLeader()
		follower := c.followers()[0]
		mustSubmit(t, follower, registerBatch(1, 1, 0))
		synctest.Wait() // The connection returns to the pool, so the next request is sent without a dial.
		c.isolate(leader.NodeID())
		begin := time.Now()
		entry := registerBatch(1, 2, 1)
		_, err := follower.Submit(t.Context(), entry)
		unknown := errors.Is(err, ErrUnknownOutcome) && errors.Is(err, errLeaderChanged)
		hasFailed := err != nil && !unknown
		if took := time.Since(begin); hasFailed || took > 3*time.Second {
			t.Errorf("got %v after %v, want success or an unknown outcome within 3s", err, took)
		}
		a, err := follower.Submit(timeoutContext(t, 10*time.Second), entry)
		res, ok := a.Result.(fsm.BatchResult)
		isAppliedTwice := !unknown && !res.Duplicate
		if err != nil || !ok || isAppliedTwice {
			t.Errorf("retry: got %+v, %v, want success, as a duplicate if the first attempt succeeded", a, err)
		}

		// Without a quorum, Submit waits a limited time for a leader.
		c.isolateAll()
		waitUntil(t, "no leader", func() bool { _, ok := follower.Leader(); return !ok })
		begin = time.Now()
		_, err = follower.Submit(t.Context(), registerBatch(1, 3, 2))
		wantNotProposed(t, "Submit without a leader", err, ErrNoLeader)
		wantEqual(t, "wait for a leader", time.Since(begin), follower.leaderWait())
		_, err = follower.Submit(timeoutContext(t, 100*time.Millisecond), registerBatch(1, 3, 2))
		wantNotProposed(t, "Submit with a short deadline", err, context.DeadlineExceeded)
		c.heal()
		c.waitConverged()
	})
}

// TestSubmit_LeaderCrashes tests that an entry that is submitted right after the leader's crash is committed by its
// successor.
func TestSubmit_LeaderCrashes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 4})
		leader, follower := c.waitLeader(), c.followers()[0]
		mustSubmit(t, follower, registerBatch(1, 1, 0))
		leader.replica.crash()
		begin := time.Now()
		entry := registerBatch(1, 2, 1)
		a, err := follower.Submit(t.Context(), entry)
		for tries := 0; err != nil && tries < 3; tries++ { // An election can take longer than Submit waits.
			if !errors.Is(err, ErrUnknownOutcome) && !errors.Is(err, ErrNoLeader) {
				t.Fatal(err)
			}
			a, err = follower.Submit(t.Context(), entry)
		}
		if took := time.Since(begin); err != nil || a.Index == 0 || took > 4*time.Second {
			t.Errorf("got %+v, %v after %v, want success within 4s", a, err, took)
		}
		c.heal()
		c.waitConverged()
	})
}

// TestAppliedEncoding tests that the result of a forwarded entry survives encoding, and that truncated data is
// rejected.
func TestAppliedEncoding(t *testing.T) {
	want := Applied{Index: 7, Result: fsm.BatchResult{Duplicate: true}}
	b, err := encodeApplied(want)
	testutil.Must(t, err)
	got, err := decodeApplied(b)
	if res, ok := got.Result.(fsm.BatchResult); err != nil || got.Index != 7 || !ok || !res.Duplicate {
		t.Errorf("got %+v, %v, want a duplicate at index 7", got, err)
	}
	for cut := range b {
		if _, err := decodeApplied(b[:cut]); err == nil {
			t.Errorf("decoding %d of %d bytes: got success, want an error", cut, len(b))
		}
	}
}

// TestCallLeader tests that CallLeader and LeaderTransport deliver a follower's request to the leader's handler, and
// return ErrIsLeader on the leader itself.
func TestCallLeader(t *testing.T) {
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		b, _ := io.ReadAll(r.Body)
		if strings.HasSuffix(r.URL.Path, "/fail") {
			w.WriteHeader(http.StatusTeapot)
			fmt.Fprintf(w, `{"code":"tea","detail":"no"}`)
			return
		}
		w.Header().Set("Seen-Host", r.Host)
		fmt.Fprintf(w, "%s %s %s", r.Method, r.URL.RequestURI(), b)
	})
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{tune: func(o *Options) {
			o.PeerHandlers = map[string]http.Handler{"/rest/": handler}
		}})
		c.waitConverged()
		leader, follower, ctx := c.waitLeader(), c.followers()[0], testContext(t)

		body, err := follower.CallLeader(ctx, "/rest/echo", []byte("body"))
		testutil.Must(t, err)
		wantEqual(t, "response", string(body), "POST /rest/echo body")
		_, err = follower.CallLeader(ctx, "/rest/fail", nil)
		e, ok := errors.AsType[*PeerError](err)
		if !ok || e.Status != http.StatusTeapot || e.Code != "tea" || e.Detail != "no" {
			t.Errorf("got %v, want a PeerError with the handler's status, code and detail", err)
		}
		_, err = leader.CallLeader(ctx, "/rest/echo", nil)
		wantError(t, "AskLeader on the leader", err, ErrIsLeader)

		req, err := http.NewRequestWithContext(ctx, "DELETE", "http://any/rest/x?y=z", strings.NewReader("body"))
		testutil.Must(t, err)
		resp, err := (&http.Client{Transport: follower.LeaderTransport()}).Do(req)
		testutil.Must(t, err)
		body, err = io.ReadAll(resp.Body)
		testutil.Must(t, errors.Join(err, resp.Body.Close()))
		wantEqual(t, "response", string(body), "DELETE /rest/x?y=z body")
		wantEqual(t, "response has the handler's header", resp.Header.Get("Seen-Host") != "", true)
		_, err = leader.LeaderTransport().RoundTrip(req)
		wantError(t, "RoundTrip on the leader", err, ErrIsLeader)
		mustClose(t, follower)
		_, err = follower.LeaderTransport().RoundTrip(req)
		wantError(t, "RoundTrip after Close", err, ErrStopped)
	})
}

// TestLeaderTransport_LeaderIsolated tests that a pending request to an isolated leader is canceled when another leader
// is elected, and that new requests fail while there is none.
func TestLeaderTransport_LeaderIsolated(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 5, tune: func(o *Options) {
			o.PeerHandlers = map[string]http.Handler{
				"/rest/": http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }),
			}
		}})
		leader, follower := c.waitLeader(), c.followers()[0]
		r, err := http.NewRequest(http.MethodPost, "http://x/rest/move", strings.NewReader("{}"))
		testutil.Must(t, err)
		got := make(chan error, 1)
		go func() {
			_, err := follower.LeaderTransport().RoundTrip(r)
			got <- err
		}()
		time.Sleep(10 * time.Second)
		c.isolate(leader.NodeID())
		begin := time.Now()
		if err := <-got; !errors.Is(err, errLeaderChanged) || time.Since(begin) > 3*time.Second {
			t.Errorf("got %v after %v, want errLeaderChanged within 3s", err, time.Since(begin))
		}
		c.isolateAll()
		waitUntil(t, "no leader", func() bool { _, ok := follower.Leader(); return !ok })
		_, err = follower.LeaderTransport().RoundTrip(r)
		wantError(t, "RoundTrip", err, ErrNoLeader)
		_, err = follower.CallLeader(t.Context(), "/rest/move", nil)
		wantError(t, "AskLeader", err, ErrNoLeader)
		c.heal()
		c.waitConverged()
	})
}
