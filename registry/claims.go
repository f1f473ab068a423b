package registry

import (
	"iter"
	"sync/atomic"
)

// Claim holds the addresses that a worker has registered, and the evidence for and against them.
type Claim struct {
	WorkerRef
	IP          string // without brackets
	Port        int64
	PeerInitURL string // "" without P2P
	Registered  Micros
	LastSeen    Micros // Registered for a restored worker that has not contacted this cluster

	// The remaining fields are local hints.

	// LastEvent is the time of the latest cache event, which LastSeen includes only seconds later.
	LastEvent Micros
	AddressHints
}

// Address returns host:port of the worker's command socket.
func (c Claim) Address() string { return addressOf(c.IP, c.Port) }

// AddressHints is what one replica has observed about a worker's addresses. The worker's next registration clears it.
type AddressHints struct {
	// Unreachable is the reason why the replica cannot connect to the command socket, or "".
	Unreachable string
	// PeerUnreachable is the reason why it cannot connect to the P2P port, although the command socket responds, or "".
	PeerUnreachable string
	// CommandRefused and MoveRefused are the times, by the replica's own clock, at which it last refused a command
	// because of the command address, and a move because of the P2P address. They are 0 if it never did.
	CommandRefused, MoveRefused Micros
}

// addressHints holds a worker's AddressHints. It is safe for concurrent use.
type addressHints struct{ atomic.Pointer[AddressHints] }

func (h *addressHints) get() AddressHints {
	if hints := h.Load(); hints != nil {
		return *hints
	}
	return AddressHints{}
}

// Claims iterates over the workers that have registered an address, in the order of Workers. It copies much less than
// Workers does. The loop runs under the registry's lock, so its body must not block or call the registry.
func (r *Registry) Claims() iter.Seq[Claim] {
	return func(yield func(Claim) bool) {
		r.mu.RLock()
		defer r.mu.RUnlock()
		for w := range r.workersOf("") {
			if !w.unregistered() && !yield(w.claim()) {
				return
			}
		}
	}
}

// ClaimsAt is like Claims, but returns only the workers whose command or P2P address is among the endpoints. An
// endpoint without a host stands for all hosts.
func (r *Registry) ClaimsAt(endpoints []Endpoint) (claims []Claim) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	var workers []*worker
	for _, at := range endpoints {
		workers = r.byAddress.appendAt(workers, at)
	}
	for _, w := range inFleetOrder(workers) {
		if !w.unregistered() {
			claims = append(claims, w.claim())
		}
	}
	return claims
}

func (w *worker) claim() Claim {
	c := Claim{WorkerRef: w.WorkerRef, IP: bareIP(w.IP), Port: w.Port, Registered: w.Registered,
		LastSeen: w.LastSeen.load(), LastEvent: w.lastEvent, AddressHints: w.addressHints.get()}
	if w.restored.Load() { // The restore has reset LastSeen, which is no sign of life.
		c.LastSeen = c.Registered
	}
	if url := w.PeerInitURL.Load(); url != nil {
		c.PeerInitURL = *url
	}
	return c
}

// UpdateAddressHints changes the hints of a worker, if it is registered. change may be called more than once.
func (r *Registry) UpdateAddressHints(ref WorkerRef, change func(*AddressHints)) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for w := r.workers[ref]; w != nil; {
		old := w.addressHints.Load()
		hints := new(AddressHints)
		if old != nil {
			*hints = *old
		}
		change(hints)
		if w.addressHints.CompareAndSwap(old, hints) {
			return
		}
	}
}
