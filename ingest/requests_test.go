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

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/lmcache"
)

// TestRouter_EveryAnswerOnceAndInOrder has requests of several connections answered after random times:
// each connection must get the answers in the order of its requests, each once, and wait for its own alone.
func TestRouter_EveryAnswerOnceAndInOrder(t *testing.T) {
	log := memlog.New()
	s := New(Options{Log: log, State: log, Session: session()})
	checkInBubbles(t, func(t *rapid.T) {
		r := s.newRouter("test", new(SocketStats), func(m lmcache.Message, _ origin) responder {
			return func(context.Context) lmcache.Message {
				time.Sleep(time.Duration(m.(*lmcache.DeRegisterMsg).Port) * time.Second)
				return m
			}
		})
		type said struct {
			name string
			at   time.Duration
		}
		var mu sync.Mutex
		began, got, want := time.Now(), map[string][]said{}, map[string][]said{}
		r.send = func(peer string, parts ...[]byte) error {
			m, err := lmcache.Decode(parts[1])
			if err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			got[peer] = append(got[peer], said{m.(*lmcache.DeRegisterMsg).InstanceID, time.Since(began)})
			return nil
		}
		for i := range rapid.IntRange(1, 40).Draw(t, "requests") {
			peer, takes := rapid.SampledFrom([]string{"a", "b", "c"}).Draw(t, "from"),
				rapid.Int64Range(0, 9).Draw(t, "seconds")
			ready := time.Duration(takes) * time.Second
			if before := want[peer]; len(before) > 0 {
				ready = max(ready, before[len(before)-1].at)
			}
			want[peer] = append(want[peer], said{fmt.Sprint(i), ready})
			m := &lmcache.DeRegisterMsg{InstanceID: fmt.Sprint(i), Port: takes}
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
			t.Fatalf("left over: %d connections, %d requests, %d counted", len(r.last), len(r.slots), r.counts.Active)
		}
	})
}

// TestRouter_Full checks that no more requests are read than may be unanswered.
func TestRouter_Full(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := memlog.New()
		s := New(Options{Log: log, State: log, Session: session(), MaxPending: 2})
		r := s.newRouter("test", new(SocketStats), func(m lmcache.Message, _ origin) responder {
			return func(context.Context) lmcache.Message { time.Sleep(time.Second); return m }
		})
		r.send = func(string, ...[]byte) error { return nil }
		began := time.Now()
		for i := range 5 {
			r.handleRequest(t.Context(),
				zmtp.Message{Peer: fmt.Sprint(i), Parts: [][]byte{nil, lmcache.Append(nil, heartbeatMsg("i"))}})
		}
		if took := time.Since(began); took != 2*time.Second {
			t.Errorf("the fifth request was read after %v, want 2s", took)
		}
		r.responders.Wait()
	})
}
