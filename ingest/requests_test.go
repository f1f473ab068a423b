package ingest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

// TestRouter_RespondsOnceAndInOrder tests that with random handler delays, each request gets one response, as soon as
// it and all earlier requests on its connection are done.
func TestRouter_RespondsOnceAndInOrder(t *testing.T) {
	log := memlog.New()
	s := New(Options{Submitter: log, State: log, Session: newSession()})
	checkInVirtualTime(t, func(t *rapid.T) {
		// The handler echoes each message, after a delay in seconds that the test passes in its Port field.
		r := s.newRouter("test", new(SocketStats), func(m lmcache.Message, _ origin) responder {
			return func(context.Context) lmcache.Message {
				time.Sleep(time.Duration(m.(*lmcache.DeRegisterMsg).Port) * time.Second)
				return m
			}
		})
		type response struct {
			name string
			at   time.Duration
		}
		var mu sync.Mutex
		start, got, want := time.Now(), map[string][]response{}, map[string][]response{}
		r.send = func(peer string, parts ...[]byte) error {
			m, err := lmcache.Decode(parts[1])
			if err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			got[peer] = append(got[peer], response{m.(*lmcache.DeRegisterMsg).InstanceID, time.Since(start)})
			return nil
		}
		for i := range rapid.IntRange(1, 40).Draw(t, "requests") {
			peer := rapid.SampledFrom([]string{"a", "b", "c"}).Draw(t, "from")
			delay := rapid.Int64Range(0, 9).Draw(t, "seconds")
			ready := time.Duration(delay) * time.Second
			if before := want[peer]; len(before) > 0 {
				ready = max(ready, before[len(before)-1].at)
			}
			want[peer] = append(want[peer], response{fmt.Sprint(i), ready})
			m := &lmcache.DeRegisterMsg{InstanceID: fmt.Sprint(i), Port: delay}
			r.handleRequest(context.Background(),
				zmtp.Message{Peer: peer, Parts: [][]byte{nil, lmcache.Append(nil, m)}})
		}
		time.Sleep(9 * time.Second)
		synctest.Wait()
		for peer, want := range want {
			if !slices.Equal(got[peer], want) {
				t.Fatalf("connection %s got %v, want %v", peer, got[peer], want)
			}
		}
		if len(r.last) != 0 || len(r.slots) != 0 || r.counts.Active != 0 {
			t.Fatalf("got %d connections, %d used slots and %d active requests, want none",
				len(r.last), len(r.slots), r.counts.Active)
		}
	})
}

// TestRouter_LimitsPendingRequests tests that the router handles at most MaxPending requests at once.
func TestRouter_LimitsPendingRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := memlog.New()
		s := New(Options{Submitter: log, State: log, Session: newSession(), MaxPending: 2})
		r := s.newRouter("test", new(SocketStats), func(m lmcache.Message, _ origin) responder {
			return func(context.Context) lmcache.Message { time.Sleep(time.Second); return m }
		})
		r.send = func(string, ...[]byte) error { return nil }
		start := time.Now()
		for i := range 5 {
			r.handleRequest(t.Context(),
				zmtp.Message{Peer: fmt.Sprint(i), Parts: [][]byte{nil, lmcache.Append(nil, heartbeatMsg("i"))}})
		}
		if took := time.Since(start); took != 2*time.Second {
			t.Errorf("time until the fifth request was read = %v, want 2s", took)
		}
		r.responders.Wait()
	})
}
