package memnet

import (
	"context"
	"net"
	"slices"
	"strconv"
	"syscall"
	"time"
)

// dialTimeout ends a dial whose context does not end earlier, as TCP gives up on its SYN.
const dialTimeout = 2 * time.Minute

// Host is one host of a network: it listens and dials.
type Host struct {
	net  *Network
	name string

	// Protected by net.mu.
	dials int
	down  bool
	lives int // how often the host went down
}

// Listen opens a port on this host. ctx is not used, because Listen does not block.
func (h *Host) Listen(_ context.Context, addr string) (net.Listener, error) {
	fail := func(err error) (net.Listener, error) {
		return nil, &net.OpError{Op: "listen", Net: "memnet", Err: err}
	}
	a, err := parse(addr, h.name)
	if err != nil {
		return fail(err)
	}
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	switch {
	case a.host != h.name:
		return fail(syscall.EADDRNOTAVAIL)
	case h.down:
		return fail(syscall.ENETDOWN)
	case h.net.ports[a] != nil:
		return fail(syscall.EADDRINUSE)
	}
	l := &listener{net: h.net, addr: a}
	h.net.ports[a] = l
	return l, nil
}

// Dial connects to a port on any host. It takes one round trip over the two links. It
// blocks while one of them is cut, until ctx ends.
func (h *Host) Dial(ctx context.Context, addr string) (net.Conn, error) {
	fail := func(err error) (net.Conn, error) {
		return nil, &net.OpError{Op: "dial", Net: "memnet", Err: err}
	}
	to, err := parse(addr, h.name)
	if err != nil {
		return fail(err)
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	defer context.AfterFunc(ctx, func() { broadcast(&n.changed) })()
	began := time.Now()
	life := h.lives
	arrived := false // whether the round trip is complete
	for ctx.Err() == nil {
		switch {
		case h.down || h.lives != life:
			return fail(syscall.ENETDOWN)
		case !n.whole(h.name, to.host):
			n.changed.Wait()
			if n.resend > 0 { // TCP first retransmits a SYN after one second.
				n.sleep(ctx, nextRetransmission(began, time.Now(), time.Second))
			}
			arrived = false // the request is sent again
		case !arrived:
			roundTrip := n.transit(n.link(h.name, to.host)) + n.transit(n.link(to.host, h.name))
			n.sleep(ctx, time.Now().Add(roundTrip))
			arrived = true
		case n.ports[to] == nil:
			return fail(syscall.ECONNREFUSED)
		default:
			h.dials++
			ephemeralPort := strconv.Itoa(40000 + h.dials%20000)
			ours, theirs := n.connect(address{host: h.name, port: ephemeralPort}, to)
			n.ports[to].queue = append(n.ports[to].queue, theirs)
			n.changed.Broadcast()
			return ours, nil
		}
	}
	return fail(ctx.Err())
}

// Down ends everything on this host, like kill -9: listeners close and all connections
// break. The other end notices immediately, or if the link to it is cut, when that is
// healed.
func (h *Host) Down() {
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	h.down = true
	h.lives++
	for _, l := range n.ports {
		if l.addr.host == h.name {
			l.close()
		}
	}
	for _, c := range slices.Clone(n.conns) {
		if c.local.host == h.name {
			c.die()
		}
	}
	n.changed.Broadcast()
}

// Up lets the host listen and dial again.
func (h *Host) Up() {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	h.down = false
}

// listener is a port. It is open as long as it is in Network.ports.
type listener struct {
	net   *Network
	addr  address
	queue []*conn // connections that have not been accepted yet
}

func (l *listener) Addr() net.Addr { return l.addr }

// Accept waits for the next connection.
func (l *listener) Accept() (net.Conn, error) {
	l.net.mu.Lock()
	defer l.net.mu.Unlock()
	for ; l.net.ports[l.addr] == l; l.net.changed.Wait() {
		if len(l.queue) > 0 {
			c := l.queue[0]
			l.queue = l.queue[1:]
			return c, nil
		}
	}
	return nil, l.closedError()
}

func (l *listener) closedError() error {
	return &net.OpError{Op: "accept", Net: "memnet", Addr: l.addr, Err: net.ErrClosed}
}

// Close closes the port. Connections that were not accepted yet break; accepted ones
// continue.
func (l *listener) Close() error {
	l.net.mu.Lock()
	defer l.net.mu.Unlock()
	if l.net.ports[l.addr] != l {
		return l.closedError()
	}
	l.close()
	return nil
}

// close closes the port. The caller holds mu.
func (l *listener) close() {
	delete(l.net.ports, l.addr)
	for _, c := range l.queue {
		c.die()
	}
	l.net.changed.Broadcast()
}
