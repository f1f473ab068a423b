package main

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
)

// outlet sends KV events to all replicas of a router. Unlike a PUB socket, it drops nothing, and tells when the
// replicas have subscribed.
//
// Concurrency: all methods may be called from any goroutine.
type outlet struct {
	address string // where the routers connect, or "" if the outlet connects to them

	mu    sync.Mutex
	links []*zmtp.Link
}

// listenOutlet returns an outlet to which routers connect.
func listenOutlet(env *environment) (*outlet, error) {
	listener, err := env.listen()
	if err != nil {
		return nil, err
	}
	o := &outlet{address: listener.Addr().String()}
	env.goroutines.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			env.goroutines.Go(func() { o.serve(env, conn) })
		}
	})
	return o, nil
}

// serve sends events on a connection, from its first subscription until it is closed.
func (o *outlet) serve(env *environment, conn net.Conn) {
	env.closeAtEnd(func() { conn.Close() })
	link, err := zmtp.Connect(env.ctx, conn, zmtp.Pub, zmtp.MaxTopic)
	if err != nil {
		return
	}
	if _, _, err = link.Next(); err != nil {
		return
	}
	o.mu.Lock()
	o.links = append(o.links, link)
	o.mu.Unlock()
	for err == nil {
		_, _, err = link.Next()
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.links = slices.DeleteFunc(o.links, func(other *zmtp.Link) bool { return other == link })
}

func (o *outlet) awaitSubscribers(ctx context.Context, want int) error {
	return retry(ctx, func() error {
		o.mu.Lock()
		defer o.mu.Unlock()
		if len(o.links) != want {
			return fmt.Errorf("%d of %d routers have subscribed to the KV events", len(o.links), want)
		}
		return nil
	})
}

// restart drops the routers' connections, as a restarting engine does, and waits until they have subscribed again.
func (o *outlet) restart(ctx context.Context) error {
	o.mu.Lock()
	links := o.links
	o.links = nil
	o.mu.Unlock()
	for _, link := range links {
		link.Close()
	}
	return o.awaitSubscribers(ctx, len(links))
}

func (o *outlet) send(frames [][]byte) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, link := range o.links {
		if err := link.Send(frames...); err != nil {
			return fmt.Errorf("KV events for a router: %w", err)
		}
	}
	return nil
}
