package addresses

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/registry"
)

// Conflict is the reason why a worker's address may lead to another worker.
type Conflict struct {
	// Finding has no subject. Its detail is a clause about the worker, such as "its address ... belongs to ...".
	problem.Finding
	// Replaced is true if the worker has probably stopped, as the old process of an ordinary restart has.
	Replaced bool
}

// CommandConflict returns the reason why a command for a worker could reach another one, or nil.
func (b *Book) CommandConflict(worker registry.WorkerRef) *Conflict {
	w := b.claims[worker]
	if w == nil || w.Port <= 0 {
		return nil
	}
	c := b.sharedCommandAddress(w)
	switch {
	case c == nil || !IsFallback(w.IP):
	case w.Unreachable != "": // No engine listens there, so the other worker is not the cause.
		c.Finding = problem.NoIPv4Address.Newf("it has found no IPv4 route, and has registered %s, at which the "+
			"replicas cannot reach it", w.Address())
	case !c.Replaced:
		c.Finding = c.WithAdvice(FallbackAdvice)
	}
	return c
}

// sharedCommandAddress returns a conflict if another worker may own the command address of w.
func (b *Book) sharedCommandAddress(w *registry.Claim) *Conflict {
	at := commandEndpoint(w)
	if other := contender(w, b.commands[at], nil); other != nil {
		return conflict(problem.AddressShared, "address "+w.Address(), w, other)
	}
	if at.host != localhost {
		return nil
	}
	// Workers listen on all interfaces, so a replica's loopback address leads to any worker on the replica's machine.
	if other := contender(w, b.routable[w.Port], nil); other != nil {
		return &Conflict{Replaced: HasReplaced(other, w), Finding: problem.AddressShared.Newf(
			"its address %s leads to %s if that runs on the replica's machine", w.Address(), nameOf(other, w))}
	}
	return nil
}

// IsFallback reports whether ip is the address that LMCache registers if its machine has no default route for IPv4.
func IsFallback(ip string) bool { return ip == localhost }

// FallbackAdvice is the advice for a worker that commands do not reach at such an address.
var FallbackAdvice = "LMCache registers " + localhost + " if it finds no IPv4 route; " + problem.NoIPv4Address.Remedy

// MoveConflict returns the reason why a transfer from source might not arrive at dest, or nil. A worker that connects
// to itself, or to an address where nothing listens, hangs until its engine restarts.
func (b *Book) MoveConflict(source, dest registry.WorkerRef) *Conflict {
	from, to := b.claims[source], b.claims[dest]
	if from == nil || to == nil {
		return nil
	}
	at, ok := parsePeerURL(to.PeerInitURL)
	if !ok {
		return nil
	}
	if slices.ContainsFunc(b.peers[at], func(c *registry.Claim) bool { return c.Instance == from.Instance }) {
		return &Conflict{Finding: problem.WrongP2PAddress.Newf(
			"its P2P address %s is also that of the source, which would connect to itself", to.PeerInitURL)}
	}
	if c := loopbackConflict(from, to, at); c != nil {
		return c
	}
	return b.sharedPeerAddress(to, at)
}

// PeerConflict returns the reason why moves to a worker would be refused, from at least one source in the fleet, or
// nil. The Book must come from Read.
func (b *Book) PeerConflict(worker registry.WorkerRef) *Conflict {
	w := b.claims[worker]
	if w == nil {
		return nil
	}
	at, ok := parsePeerURL(w.PeerInitURL)
	if !ok {
		return nil
	}
	for _, source := range b.machines {
		if c := loopbackConflict(source, w, at); c != nil {
			return c
		}
	}
	return b.sharedPeerAddress(w, at)
}

// loopbackConflict returns a conflict if the P2P address of dest is on loopback, and source is on another machine.
func loopbackConflict(source, dest *registry.Claim, at endpoint) *Conflict {
	allOnLoopback := loopback.Is(source.IP) && at.host == normalHost(dest.IP)
	if !loopback.Is(at.host) || sameMachine(source, dest) || allOnLoopback {
		return nil
	}
	return &Conflict{Finding: problem.WrongP2PAddress.Newf(
		"its P2P address %s does not lead to it from other machines, such as that of %s",
		dest.PeerInitURL, nameOf(source, dest))}
}

// sharedPeerAddress returns a conflict if another worker may own the P2P address of w.
func (b *Book) sharedPeerAddress(w *registry.Claim, at endpoint) *Conflict {
	// If p2p_host was copied, the address belongs to the worker whose own IP it is, whichever registered first.
	var ignore func(*registry.Claim) bool
	if at.host == localhost || at.host == normalHost(w.IP) {
		ignore = func(c *registry.Claim) bool { return !sameMachine(c, w) }
	} else if owner := b.owners[at]; owner != nil {
		finding := problem.WrongP2PAddress.Newf("its P2P address %s belongs to %s", w.PeerInitURL, nameOf(owner, w))
		if owner.Instance != w.Instance && HasReplaced(w, owner) { // as after a restart with a new ID and IP address
			finding = finding.WithAdvice(fmt.Sprintf("%s; or if %q has stopped, run kvctrld forget %s",
				finding.Advice, owner.Instance, owner.Instance))
		}
		return &Conflict{Finding: finding}
	}
	if other := contender(w, b.peers[at], ignore); other != nil {
		return conflict(problem.WrongP2PAddress, "P2P address "+w.PeerInitURL, w, other)
	}
	return nil
}

// contender returns the newest of the claims that w has not replaced, or nil. ignore may be nil.
func contender(w *registry.Claim, claims []*registry.Claim, ignore func(*registry.Claim) bool) *registry.Claim {
	for _, other := range claims {
		if other != w && !HasReplaced(w, other) && (ignore == nil || !ignore(other)) {
			return other
		}
	}
	return nil
}

// conflict describes an address that both w and other have registered.
func conflict(t *problem.Type, address string, w, other *registry.Claim) *Conflict {
	if !HasReplaced(other, w) {
		return &Conflict{Finding: t.Newf("its %s is also registered by %s", address, nameOf(other, w))}
	}
	return &Conflict{Replaced: true, Finding: t.Newf("its %s has been taken over by %s", address, nameOf(other, w)).
		WithAdvice("if it has stopped, run kvctrld forget NAME")}
}

// nameOf returns how a message about subject refers to another worker.
func nameOf(other, subject *registry.Claim) string {
	if other.Instance == subject.Instance {
		return fmt.Sprintf("its own worker %d", other.Worker)
	}
	return fmt.Sprintf("engine %q", other.Instance)
}

// Contested returns the workers that seem to have been replaced at one of their addresses. A sign of life from one of
// them would turn that into a conflict.
func (b *Book) Contested() (workers []registry.Claim) {
	for _, c := range b.claims {
		at, _ := parsePeerURL(c.PeerInitURL)
		for _, claims := range [][]*registry.Claim{b.commands[commandEndpoint(c)], b.peers[at]} {
			if len(claims) > 1 && HasReplaced(claims[0], c) {
				workers = append(workers, *c)
				break
			}
		}
	}
	return workers
}
