// Package addresses decides whether the address that a worker has registered can be trusted to lead to that worker.
//
// LMCache's commands and transfers name no engine, so whichever process listens at an address executes them. An address
// is therefore only a claim: containers on different machines can have the same one, a new engine can get that of a
// stopped one, and a copied configuration file has another machine's p2p_host. The package compares claims with each
// other. It does no I/O, and never proposes a better address.
package addresses

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/registry"
)

// Book holds the claims of a fleet by address.
type Book struct {
	claims   map[registry.WorkerRef]*registry.Claim
	commands map[endpoint][]*registry.Claim // newest registration first, as in the following maps
	peers    map[endpoint][]*registry.Claim
	routable map[int64][]*registry.Claim  // by command port, the workers whose IP is not a loopback address
	owners   map[endpoint]*registry.Claim // by P2P address, a worker whose own IP is the host of that address
	// machines has a P2P worker from each of two machines, which is enough to find one that differs from a third.
	machines []*registry.Claim
}

// endpoint is an address in a form that can be compared.
type endpoint struct{ host, port string }

// Read returns the claims of all workers.
func Read(reg *registry.Registry) *Book { return newBook(slices.Collect(reg.Claims())) }

// ReadFor returns the claims of the given workers, and of those that may conflict with them.
func ReadFor(reg *registry.Registry, workers []registry.WorkerInfo) *Book {
	var endpoints []registry.Endpoint
	add := func(at registry.Endpoint) {
		at.Host = normalHost(at.Host)
		if at.Host == localhost { // It has many spellings, and may lead to any worker.
			at.Host = ""
		}
		endpoints = append(endpoints, at)
	}
	for _, w := range workers {
		add(registry.Endpoint{Host: w.IP, Port: strconv.FormatInt(w.Port, 10)})
		if w.PeerInitURL == nil {
			continue
		}
		if at, ok := registry.ParsePeerURL(*w.PeerInitURL); ok {
			add(at)
		}
	}
	return newBook(reg.ClaimsAt(endpoints))
}

func newBook(claims []registry.Claim) *Book {
	slices.SortStableFunc(claims, func(a, b registry.Claim) int { return cmp.Compare(b.Registered, a.Registered) })
	b := &Book{claims: make(map[registry.WorkerRef]*registry.Claim, len(claims)),
		commands: map[endpoint][]*registry.Claim{}, peers: map[endpoint][]*registry.Claim{},
		routable: map[int64][]*registry.Claim{}, owners: map[endpoint]*registry.Claim{}}
	for i := range claims {
		b.add(&claims[i])
	}
	return b
}

func (b *Book) add(c *registry.Claim) {
	b.claims[c.WorkerRef] = c
	if c.Port > 0 {
		at := commandEndpoint(c)
		b.commands[at] = append(b.commands[at], c)
		if !loopback.Is(c.IP) {
			b.routable[c.Port] = append(b.routable[c.Port], c)
		}
	}
	if at, ok := parsePeerURL(c.PeerInitURL); ok {
		b.peers[at] = append(b.peers[at], c)
		if normalHost(c.IP) == at.host && b.owners[at] == nil {
			b.owners[at] = c
		}
		if len(b.machines) == 0 || len(b.machines) == 1 && !sameMachine(b.machines[0], c) {
			b.machines = append(b.machines, c)
		}
	}
}

// Claim returns a worker's claim, or the zero value if it has none.
func (b *Book) Claim(w registry.WorkerRef) registry.Claim {
	if c := b.claims[w]; c != nil {
		return *c
	}
	return registry.Claim{}
}

// localhost stands for all the usual names of the local machine.
const localhost = "127.0.0.1"

// normalHost returns the comparable form of a host. Other addresses in 127.0.0.0/8 stay distinct, because a process
// uses one only if it is configured to.
func normalHost(host string) string {
	host = strings.Trim(host, "[]")
	if !strings.HasPrefix(host, "127.") && loopback.Is(host) {
		return localhost
	}
	return host
}

func commandEndpoint(c *registry.Claim) endpoint {
	return endpoint{normalHost(c.IP), strconv.FormatInt(c.Port, 10)}
}

func parsePeerURL(url string) (_ endpoint, ok bool) {
	at, ok := registry.ParsePeerURL(url)
	return endpoint{normalHost(at.Host), at.Port}, ok
}

// sameMachine reports whether two workers have registered the same IP. All workers of a machine find the same one.
func sameMachine(a, b *registry.Claim) bool { return normalHost(a.IP) == normalHost(b.IP) }

// contactError is how far a last-seen time can be ahead of the message, because a follower reports only its age.
const contactError = registry.Micros(time.Second / time.Microsecond)

// HasReplaced reports whether a worker may have taken the place of another: it registered later, and the other has
// given no sign of life since. Two processes cannot listen on one port, so a restart always looks like this.
func HasReplaced(successor, other *registry.Claim) bool {
	return other.Registered < successor.Registered && !IsAliveAfter(other, successor.Registered)
}

// IsAliveAfter reports whether a worker is known to have been running after the given time.
func IsAliveAfter(c *registry.Claim, t registry.Micros) bool {
	return max(c.LastEvent, c.LastSeen-contactError) > t
}
