package publish

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

const (
	// dialTimeout bounds a DNS lookup or a connection attempt.
	dialTimeout = 5 * time.Second
	// resolveInterval is the time between DNS lookups of a router's host name.
	resolveInterval = 5 * time.Second
	// reconnectDelay is the mean delay before reconnecting. It is short because llm-d closes its socket for
	// 5 s whenever any publisher disconnects, and routes with stale state until the next resync.
	reconnectDelay = 200 * time.Millisecond
)

// Lead maintains the outbound connections until ctx ends. It is a leader task, because
// llm-d counts references and would count the events of several replicas more than once.
func (p *Publisher) Lead(ctx context.Context, _ uint64) error {
	var wg panics.Group
	ctx = wg.Attach(ctx)
	for _, endpoint := range p.opts.Connect {
		wg.Go(func() { p.maintainEndpoint(ctx, endpoint) })
	}
	<-ctx.Done()
	wg.Wait()
	p.routers.clearErrors()
	return nil
}

// maintainEndpoint keeps a connection to every address that the endpoint's host name resolves to, until ctx
// ends. An address that disappears from DNS keeps its connection, but is not reconnected.
func (p *Publisher) maintainEndpoint(ctx context.Context, endpoint string) {
	address, _ := hostPort(endpoint) // checked by Options.Validate
	host, port, _ := net.SplitHostPort(address)
	var wg panics.Group
	ctx = wg.Attach(ctx)
	defer wg.Stop()
	ticker := time.NewTicker(resolveInterval)
	defer ticker.Stop()

	var resolved atomic.Pointer[[]string] // the IP addresses from the last successful lookup
	active := map[string]bool{}           // IP addresses that have a goroutine
	stopped := make(chan string)
	errorLogged := false
	for {
		ips, err := p.resolveRouters(ctx, host)
		if err == nil {
			resolved.Store(&ips)
		} else if !errorLogged {
			p.opts.Logger.Warn("cannot resolve router host name; keeping the known addresses", "router", endpoint,
				"error", err)
		}
		p.routers.recordError(endpoint, err)
		errorLogged = err != nil
		for _, ip := range ips {
			if active[ip] {
				continue
			}
			active[ip] = true
			wg.Go(func() {
				isResolved := func() bool { return slices.Contains(*resolved.Load(), ip) }
				p.maintainConnection(ctx, endpoint, net.JoinHostPort(ip, port), isResolved)
				select {
				case stopped <- ip:
				case <-ctx.Done():
				}
			})
		}
		select {
		case ip := <-stopped:
			delete(active, ip)
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

// resolveRouters returns the IPv4 addresses of a host name, or its IPv6 addresses if it has no others. A
// dual-stack router thus gets only one connection. The local host is left to the dialer to resolve.
func (p *Publisher) resolveRouters(ctx context.Context, host string) ([]string, error) {
	if host == "localhost" || host == "" {
		return []string{host}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	addresses, err := p.opts.resolve(ctx, host)
	if err != nil {
		return nil, err
	}
	var v4, v6 []string
	for _, address := range addresses {
		address = address.Unmap()
		if address.Is4() {
			v4 = append(v4, address.String())
		} else {
			v6 = append(v6, address.String())
		}
	}
	if len(v4) > 0 {
		return v4, nil
	}
	return v6, nil
}

// maintainConnection connects to one router and reconnects after failures, until ctx ends or isResolved
// returns false.
func (p *Publisher) maintainConnection(ctx context.Context, endpoint, address string, isResolved func() bool) {
	log := p.opts.Logger.With("router", endpoint)
	if "tcp://"+address != endpoint {
		log = log.With("address", address)
	}
	dialer := net.Dialer{Timeout: dialTimeout}
	errorLogged := false
	for isResolved() {
		conn, err := dialer.DialContext(ctx, "tcp", address)
		if err == nil {
			log.Info("connected to router")
			errorLogged = false
			err = p.runSession(ctx, conn, nil, endpoint)
		}
		if ctx.Err() != nil {
			return
		}
		p.routers.recordError(endpoint, err)
		if !errorLogged {
			errorLogged = true
			log.Warn("router is unreachable and receives no KV events until the connection is restored", "error", err)
		}
		if !backoff.Sleep(ctx, reconnectDelay/2+rand.N(reconnectDelay)) {
			return
		}
	}
}
