package executor

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"runtime/pprof"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// A command to an invalid address fails with the reason, and does not reach a worker at a similar address.
func TestDo_InvalidAddress(t *testing.T) {
	f := newFixture(t, Options{Deadline: time.Minute})
	w := startWorker(t, 0, replyTokens(1))
	for i, tt := range []struct {
		ip     string
		port   int64
		reason string
	}{
		{"", w.port, "no host"},
		{"127.0.0.1", 0, "refused"},
		{"127.0.0.1", -1, "invalid port"},
		{"127.0.0.1", 70000, "invalid port"},
		{"127.0.0.1", w.port + 1<<16, "invalid port"}, // libzmq truncates ports to 16 bits
		{"127.0.0.1", freePort(t), "refused"},
		{fmt.Sprintf("127.0.0.1:%d\x00", w.port), 1, "no such host"}, // NUL ends a C string
		{"127.0.0.1:1;127.0.0.1", w.port, "no such host"},            // libzmq's source address
		{"*", w.port, "no such host"},
		{"no such host", w.port, "no such host"},
	} {
		t.Run(fmt.Sprintf("%q:%d", tt.ip, tt.port), func(t *testing.T) {
			instance := fmt.Sprint("w", i)
			f.registerAt(instance, tt.ip, tt.port)
			f.wantFailure(clearOf(instance), registry.EventFailed, CauseUnreachable, tt.reason)
		})
	}
	w.wantRequests(t, 0)
}

// A worker can register a host name, an IPv4 address or an IPv6 address.
func TestDo_AddressByNameAndFamily(t *testing.T) {
	f := newFixture(t, Options{})
	w := startWorker(t, 0, replyTokens(1))
	for _, ip := range []string{"127.0.0.1", "localhost", "::ffff:127.0.0.1", "[::ffff:127.0.0.1]"} {
		f.registerAt("i", ip, w.port)
		f.wantDone(clearOf("i"), 1)
	}
}

// A listener that does not complete the ZeroMQ handshake never receives the request.
func TestDo_PortWithoutZeroMQ(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Options{Deadline: 3 * time.Second})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	got := make(chan int, 1)
	go func() {
		defer close(got)
		for total := 0; ; {
			conn, err := l.Accept()
			if err != nil {
				got <- total
				return
			}
			sent, _ := io.ReadAll(conn) // until the executor hangs up
			conn.Close()
			total += bytes.Count(sent, []byte("ClearWorkerMsg"))
		}
	}()
	f.registerAt("i", "127.0.0.1", int64(l.Addr().(*net.TCPAddr).Port))
	f.wantFailure(clearOf("i"), registry.EventFailed, CauseUnreachable, "does not speak ZeroMQ")
	l.Close()
	if n := <-got; n != 0 {
		t.Errorf("got %d requests, want 0", n)
	}
}

// A command stops connecting when a frozen worker is killed, so it cannot reach the next process at that address.
func TestDo_FrozenWorkerIsKilled(t *testing.T) {
	f := newFixture(t, Options{Deadline: time.Hour})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	f.registerAt("i", "127.0.0.1", int64(l.Addr().(*net.TCPAddr).Port))
	command := f.detach(clearOf("i"))
	open := []io.Closer{l}
	for range 2 { // from libzmq, and from awaitHangup
		conn, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		open = append(open, conn)
	}
	for _, c := range open {
		c.Close()
	}
	f.wantFailure(command, registry.EventFailed, CauseUnreachable, "")
}

// Commands to dead workers fail fast, so they do not exhaust the sockets that a live worker needs.
//
//test:race nightly
func TestDo_ManyDeadWorkers(t *testing.T) {
	f := newFixture(t, Options{Deadline: time.Minute})
	const dead = 1000
	port := freePort(t)
	for i := range dead {
		f.registerAt(fmt.Sprint("dead", i), fmt.Sprintf("127.0.%d.%d", i/250, 1+i%250), port)
	}
	f.startEngine("live", replyTokens(1))
	var wg sync.WaitGroup
	for i := range dead {
		wg.Go(func() {
			f.wantFailure(clearOf(fmt.Sprint("dead", i)), registry.EventFailed, CauseUnreachable, "")
		})
	}
	f.wantDone(clearOf("live"), 1)
	wg.Wait()
}

// A request for an unreachable worker is dropped, and is not delivered when the worker starts.
func TestDo_UnreachableWorkerIsNeverSentTo(t *testing.T) {
	f := newFixture(t, Options{Deadline: time.Minute})
	port := freePort(t)
	f.register("i", 0, port, "")
	for range 2 { // The retry returns the recorded result.
		f.wantFailure(clearWithID("first"), registry.EventFailed, CauseUnreachable, "")
	}
	w := startWorker(t, port, replyTokens(4))
	f.wantDone(clearWithID("second"), 4)
	w.wantRequests(t, 1)
}

// A lost reply does not block later commands, as it would with a reused REQ socket.
func TestDo_RecoversFromLostReply(t *testing.T) {
	f := newFixture(t, Options{Deadline: time.Minute})
	var responsive atomic.Bool
	f.startEngine("i", func(m lmcache.Message) []byte {
		if !responsive.Load() {
			return nil
		}
		return replyTokens(7)(m)
	})
	c := clearOf("i")
	c.Deadline = 200 * time.Millisecond
	if _, err := f.do(c); err == nil {
		t.Fatal("got success without a reply, want an error")
	}
	responsive.Store(true)
	f.wantDone(clearOf("i"), 7)
}

// Requests that wait for hung workers take neither threads nor the sockets that a healthy worker needs.
//
//test:race nightly
func TestDialer_ManyHungRequests(t *testing.T) {
	const hungRequests = 1100 // more than libzmq's default context holds
	if socketLimit() <= hungRequests {
		t.Skip("the limit on file descriptors is too low")
	}
	d, hung, healthy := newZMQDialer(), startWorker(t, 0, noReply), startWorker(t, 0, replyTokens(1))
	request := lmcache.Append(nil, &lmcache.ClearWorkerMsg{})
	threadsBefore := pprof.Lookup("threadcreate").Count()
	ctx, cancel := context.WithCancel(t.Context())
	var waiting sync.WaitGroup
	defer waiting.Wait()
	defer cancel()
	for range hungRequests {
		failed := make(chan error, 1)
		waiting.Go(func() { _, err := d.Request(ctx, hung.peerURL(), request); failed <- err })
		select {
		case <-hung.arrived:
		case err := <-failed:
			t.Fatalf("got %v, want the request to wait", err)
		}
	}
	if _, err := d.Request(ctx, healthy.peerURL(), request); err != nil {
		t.Errorf("healthy worker: got %v, want a response", err)
	}
	if got := d.limitUsage().Used; got != hungRequests {
		t.Errorf("got %d sockets in use, want %d", got, hungRequests)
	}
	if got := pprof.Lookup("threadcreate").Count() - threadsBefore; got > hungRequests/10 {
		t.Errorf("got %d new threads, want few", got)
	}
}

// Long requests to hung workers delay another one only while they may be unsent.
func TestDialer_PacesLongRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, began := newZMQDialer(), time.Now()

		// pace admits a request, and checks how long after the start of the test that happens.
		pace := func(size int, want time.Duration) (done func()) {
			t.Helper()
			done, err := d.pace(t.Context(), size)
			if got := time.Since(began); err != nil || got != want {
				t.Fatalf("%d bytes: got error %v after %s, want none after %s", size, err, got, want)
			}
			return done
		}
		const flushTime = maxUnsent * time.Second / slowConnection

		// A request that exceeds the whole budget is admitted, and returns the budget when it ends.
		endOversized := pace(2*maxUnsent, 0)
		endOversized()

		// A hung request takes the whole budget, but shorter requests have their own.
		endHung := pace(maxUnsent, 0)
		endShorter := pace(hugeRequest, 0)
		endShorter()

		// The next long request waits until the hung one must have been transmitted. It hangs too.
		pace(maxUnsent, flushTime)

		// The end of the first hung request does not return its budget a second time.
		endHung()
		endLast := pace(maxUnsent, 2*flushTime)
		endLast()
	})
}

func TestDialer_LongRequestNeedsTheBudget(t *testing.T) {
	d, w := newZMQDialer(), startWorker(t, 0, replyTokens(1))
	if !d.unsent.TryAcquire(maxUnsent) {
		t.Fatal("got a budget in use, want an empty one")
	}
	conn, request := d.connectionTo(w.peerURL()), payloadOf(&lmcache.ClearWorkerMsg{}, nil, lmcache.Fence{})
	defer conn.close()
	_, err := conn.ask(t.Context(), request) // A short one does not. It also connects, which can take a while.
	wantError(t, err, nil)

	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	request.size = 2 * shortRequest
	_, err = conn.ask(ctx, request)
	wantError(t, err, errUnreachable)
	w.wantRequests(t, 1)
}

// A move keeps its socket between its messages, unless other requests may need it.
func TestConnection_ReleasesScarceSocket(t *testing.T) {
	w := startWorker(t, 0, replyTokens(1))
	for limit, wantKept := range map[int]int{1: 0, 4: 1} {
		d := newZMQDialer()
		d.sockets = make(chan struct{}, limit)
		conn := d.connectionTo(w.peerURL())
		_, err := conn.ask(t.Context(), payloadOf(&lmcache.ClearWorkerMsg{}, nil, lmcache.Fence{}))
		if got := len(d.sockets); err != nil || got != wantKept {
			t.Errorf("limit %d: got %d sockets in use and error %v, want %d", limit, got, err, wantKept)
		}
		conn.close()
	}
}
