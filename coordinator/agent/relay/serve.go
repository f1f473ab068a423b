package relay

import (
	"context"
	"errors"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
)

// An MP server waits only 2 s for the next process, so a stopping relay does its slow work first, while it still
// accepts connections, and then leaves quickly.
const (
	// shutdownGracePeriod is how long a stopping relay keeps serving while requests are running or events are queued.
	shutdownGracePeriod = 5 * time.Second
	// After the listener has closed, the delivery and proxied requests get lastWorkTimeout, and events that are not
	// on disk yet get lastEventsTimeout.
	lastWorkTimeout   = 250 * time.Millisecond
	lastEventsTimeout = time.Second
)

// Serve handles requests and delivers events until ctx is canceled. It then allows a grace period for running requests
// and queued events, and unlocks the data directory. The error is nil unless the listener or the unlocking failed.
func (r *Relay) Serve(ctx context.Context) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	requestCtx, cancelRequests := context.WithCancel(context.WithoutCancel(ctx))
	defer cancelRequests()
	deliveryCtx, cancelDelivery := context.WithCancel(context.WithoutCancel(ctx))
	defer cancelDelivery()
	busy := &busyConns{conns: map[net.Conn]bool{}}
	server := &http.Server{
		Handler:           r.handler(),
		ReadHeaderTimeout: 10 * time.Second,
		IdleTimeout:       2 * time.Minute,
		MaxHeaderBytes:    64 << 10,
		ErrorLog:          r.Logger.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Debug}),
		BaseContext:       func(net.Listener) context.Context { return requestCtx },
		ConnState:         busy.track,
	}
	if n, bytes, _ := r.spool.backlog(); n > 0 {
		r.Logger.Info("found buffered events from a previous run", "requests", n, "bytes", bytes)
	}
	members := r.newMemberWatcher()
	stopping := make(chan struct{})
	served := make(chan error, 1)
	var wg sync.WaitGroup
	wg.Go(func() { members.run(ctx) })
	wg.Go(func() { r.replicas.rebalance(ctx) })
	wg.Go(func() {
		r.spool.redactDeadLetters(deliveryCtx)
		r.deliverLoop(deliveryCtx, stopping)
	})
	wg.Go(func() {
		served <- server.Serve(r.listener)
		stop()
	})

	<-ctx.Done()
	waitUntil(shutdownGracePeriod, func() bool {
		queued, _, _ := r.spool.backlog()
		return queued == 0 && busy.isEmpty()
	})
	// Server.Shutdown would drop the connections that it has accepted but not read yet.
	_ = r.listener.Close()
	err := <-served
	if errors.Is(err, net.ErrClosed) {
		err = nil
	}
	defer time.AfterFunc(lastWorkTimeout, cancelRequests).Stop()
	waitUntil(lastEventsTimeout, func() bool { return busy.isEmpty() && r.spool.memoryBytes.Load() == 0 })
	_ = server.Close()
	close(stopping)
	defer time.AfterFunc(lastWorkTimeout, cancelDelivery).Stop()
	wg.Wait()
	cancelRequests()
	r.replicas.close()
	r.saveUndelivered()
	return errors.Join(err, r.lock.Release())
}

// saveUndelivered keeps the remaining events for the next start, as far as the disk allows.
func (r *Relay) saveUndelivered() {
	lost, err := r.spool.flush()
	if lost > 0 {
		r.Logger.Error("undelivered cache events cannot be written to disk, and are lost",
			"requests", lost, "error", err)
	}
	if n, bytes, _ := r.spool.backlog(); n > lost {
		r.Logger.Warn("undelivered events remain on disk until the next start", "requests", n-lost, "bytes", bytes,
			"data_dir", r.DataDir)
	}
}

// waitUntil polls a condition for at most the given time.
func waitUntil(timeout time.Duration, condition func() bool) {
	for deadline := time.Now().Add(timeout); !condition() && time.Now().Before(deadline); {
		time.Sleep(5 * time.Millisecond)
	}
}

// busyConns is the set of connections that are new, or have a request in progress.
type busyConns struct {
	mu    sync.Mutex
	conns map[net.Conn]bool
}

func (b *busyConns) track(conn net.Conn, state http.ConnState) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if state == http.StateNew || state == http.StateActive {
		b.conns[conn] = true
	} else {
		delete(b.conns, conn)
	}
}

func (b *busyConns) isEmpty() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.conns) == 0
}
