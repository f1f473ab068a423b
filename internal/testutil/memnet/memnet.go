package memnet

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"
)

// Network is a set of hosts and the links between them. Links work without delay until they
// are configured otherwise, which is possible before their hosts exist.
type Network struct {
	mu      sync.Mutex
	rand    *rand.Rand
	hosts   map[string]*Host
	links   map[[2]string]*link
	ports   map[address]*listener
	conns   []*conn       // the ends that are neither closed nor broken, in the order of creation
	changed sync.Cond     // signals a change that a Dial or an Accept may be waiting for; uses mu
	resend  time.Duration // see Resend
}

// link is the connection from one host to another, in one direction.
type link struct {
	cut           time.Time // since when it is cut; zero if it works
	delay, jitter time.Duration
	mtu           int // see LimitWrites
}

// New creates an empty network. The seed determines the jitter.
func New(seed uint64) *Network {
	n := &Network{
		rand:  rand.New(rand.NewPCG(seed, 0)),
		hosts: map[string]*Host{}, links: map[[2]string]*link{}, ports: map[address]*listener{},
	}
	n.changed.L = &n.mu
	return n
}

// Host returns the host with that name, and creates it if necessary.
func (n *Network) Host(name string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	h := n.hosts[name]
	if h == nil {
		h = &Host{net: n, name: name}
		n.hosts[name] = h
	}
	return h
}

// Cut interrupts the link from one host to the other. Bytes in flight are held, and so is
// everything written from now on; connections stay open. Dials in either direction block.
func (n *Network) Cut(from, to string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if l := n.link(from, to); l.cut.IsZero() {
		l.cut = time.Now()
	}
}

// Resend makes held data arrive at TCP's next retransmission after a link is healed. The first retransmission happens
// this long after the cut, and each later pause is twice the previous one. On Linux, the first pause is at least
// 200 ms. With 0, held data arrives as soon as the link is healed.
func (n *Network) Resend(first time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.resend = first
}

// nextRetransmission returns the earliest transmission that is not before now. The first transmission is at first, and
// the pause doubles after each one.
func nextRetransmission(first, now time.Time, pause time.Duration) time.Time {
	for ; first.Before(now); pause *= 2 {
		first = first.Add(pause)
	}
	return first
}

// wait waits for a signal on c, or until a deadline. A zero deadline means none. The caller holds the lock.
func wait(c *sync.Cond, until time.Time) {
	if !until.IsZero() {
		defer time.AfterFunc(time.Until(until), func() { broadcast(c) }).Stop()
	}
	c.Wait()
}

func broadcast(c *sync.Cond) {
	c.L.Lock()
	defer c.L.Unlock()
	c.Broadcast()
}

// sleep waits until the given time, or until ctx ends. The caller holds mu, and must signal n.changed when ctx ends.
func (n *Network) sleep(ctx context.Context, until time.Time) {
	for ctx.Err() == nil && time.Now().Before(until) {
		wait(&n.changed, until)
	}
}

// Heal restores the link: data that was held arrives after the link's delay, or later; see
// Resend.
func (n *Network) Heal(from, to string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.heal(n.link(from, to))
}

// Whole reports whether the links between the two hosts work in both directions.
func (n *Network) Whole(a, b string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.whole(a, b)
}

func (n *Network) whole(a, b string) bool {
	return n.link(a, b).cut.IsZero() && n.link(b, a).cut.IsZero()
}

// Partition cuts the links in both directions between every host in a and every host in b.
func (n *Network) Partition(a, b []string) {
	for _, x := range a {
		for _, y := range b {
			n.Cut(x, y)
			n.Cut(y, x)
		}
	}
}

// HealAll restores every link. Delays stay.
func (n *Network) HealAll() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, l := range n.links {
		n.heal(l)
	}
}

// Delay sets how long bytes take from one host to the other: d plus up to jitter, chosen
// for each write. The order is preserved. Bytes already in flight are not affected.
func (n *Network) Delay(from, to string, d, jitter time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.link(from, to)
	l.delay = d
	l.jitter = jitter
}

// LimitWrites makes the link from one host to the other lose large packets, as one with a wrong MTU does. A write of
// more than size bytes never arrives, and neither does anything after it on that connection. 0 removes the limit.
func (n *Network) LimitWrites(from, to string, size int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.link(from, to).mtu = size
}

// Reset breaks every connection between the two hosts, at both ends and immediately, even
// if the link is cut.
func (n *Network) Reset(a, b string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, c := range slices.Clone(n.conns) {
		here := c.local.host
		there := c.remote.host
		if (here == a && there == b) || (here == b && there == a) {
			c.breakOff()
		}
	}
}

// Conns returns the number of open connection ends at the named host, for tests that check
// that connections are closed.
func (n *Network) Conns(host string) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	k := 0
	for _, c := range n.conns {
		if c.local.host == host {
			k++
		}
	}
	return k
}

// link returns the link between two hosts. The caller holds mu.
func (n *Network) link(from, to string) *link {
	key := [2]string{from, to}
	l := n.links[key]
	if l == nil {
		l = &link{}
		n.links[key] = l
	}
	return l
}

// heal restores one link. The caller holds mu.
func (n *Network) heal(l *link) {
	if l.cut.IsZero() {
		return
	}
	sent := time.Now()
	if n.resend > 0 {
		sent = nextRetransmission(l.cut, sent, n.resend)
	}
	for _, c := range slices.Clone(n.conns) {
		if c.inbound == l {
			c.release(sent.Add(n.transit(l)))
		}
	}
	l.cut = time.Time{}
	for _, c := range n.conns {
		c.acknowledge()
		c.wake()
	}
	n.changed.Broadcast()
}

// transit returns how long a write takes, with random jitter. The caller holds mu.
func (n *Network) transit(l *link) time.Duration {
	d := l.delay
	if l.jitter > 0 {
		d += time.Duration(n.rand.Int64N(int64(l.jitter) + 1))
	}
	return d
}

// address is a host's name and a port.
type address struct{ host, port string }

func (address) Network() string  { return "memnet" }
func (a address) String() string { return net.JoinHostPort(a.host, a.port) }

// parse parses "host:port"; an empty host means self.
func parse(addr, self string) (address, error) {
	host, port, err := net.SplitHostPort(addr)
	if host == "" {
		host = self
	}
	return address{host, port}, err
}
