package simworker

import (
	"context"
	"io"
	"net"
	"sync"
	"time"
)

// balancerDialTimeout is how long a balancer waits for one replica before it tries the next.
const balancerDialTimeout = 2 * time.Second

// balancer stands in for the TCP load balancer that real engines need. It passes each connection to the first of its
// replicas that accepts it. If that replica dies, the connection closes, and ZeroMQ opens another.
type balancer struct {
	listener net.Listener
	replicas []string
	cancel   context.CancelFunc
	running  sync.WaitGroup
}

// startBalancer listens on a free loopback port. The caller must call stop.
func startBalancer(replicas []string) (*balancer, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	b := &balancer{listener: listener, replicas: replicas, cancel: cancel}
	b.running.Go(func() {
		for {
			worker, err := listener.Accept()
			if err != nil {
				return
			}
			b.running.Go(func() { b.forward(ctx, worker) })
		}
	})
	return b, nil
}

// forward connects a worker to a replica, until either closes the connection or ctx ends.
func (b *balancer) forward(ctx context.Context, worker net.Conn) {
	defer worker.Close()
	replica := b.dial(ctx)
	if replica == nil {
		return
	}
	defer context.AfterFunc(ctx, func() { replica.Close() })()
	b.running.Go(func() {
		defer replica.Close()
		_, _ = io.Copy(replica, worker) // Both ends notice a failure.
	})
	_, _ = io.Copy(worker, replica)
}

// dial returns a connection to the first replica that accepts one, or nil.
func (b *balancer) dial(ctx context.Context) net.Conn {
	dialer := net.Dialer{Timeout: balancerDialTimeout}
	for _, addr := range b.replicas {
		if conn, err := dialer.DialContext(ctx, "tcp", addr); err == nil {
			return conn
		}
	}
	return nil
}

// stop waits for all goroutines. The workers have stopped, and their last events get a second to reach a replica.
func (b *balancer) stop() {
	b.listener.Close()
	defer b.cancel()
	defer time.AfterFunc(time.Second, b.cancel).Stop()
	b.running.Wait()
}
