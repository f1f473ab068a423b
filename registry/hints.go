package registry

import (
	"slices"

	"github.com/kvctrl/kvctrl/registry/index"
)

// This file keeps hints: what a replica has noticed of chunks and workers, to explain a miss or to avoid one. They
// are not state: they are in no digest or snapshot, may differ between replicas, and are empty after a restore.
// All are bounded.

const maxDeparted = 64

// Why a worker is among the departed.
const (
	DepartedExpired      = "expired"      // silent for too long
	DepartedDeregistered = "deregistered" // by itself, or by an operator
)

// Departed is a worker that is no longer registered.
type Departed struct {
	WorkerRef
	At   Micros
	Why  string // "expired" or "deregistered"
	Keys int64  // (chunk, location) pairs it held
}

// WasEvicted reports whether a chunk recently lost its last holder by an evict and has
// had none since. Some 65 536 such chunks are remembered.
//
// Concurrency: any goroutine, without the registry's lock; some 20 ns. It is a hint (see
// the top of this file): true is wrong once in two thousand million times, and false
// proves nothing.
func (r *Registry) WasEvicted(k Key) bool { return r.idx.Evicted(index.Key(k)) }

// Deprecated: FirstKeys returns nothing; nobody remembers which keys a worker stored first.
func (r *Registry) FirstKeys(WorkerRef) (before, now []Key) { return nil, nil }

// Deprecated: SampleKeys returns nothing.
func (r *Registry) SampleKeys(string, int) []Key { return nil }

// Departed returns the workers that left most recently, up to 64, newest first. It is a
// hint.
func (r *Registry) Departed() []Departed {
	r.mu.RLock()
	defer r.mu.RUnlock()
	out := append([]Departed{}, r.departed...)
	slices.Reverse(out)
	return out
}

// depart notes a worker that goes.
func (r *Registry) depart(w *worker, at Micros, why string) {
	gone := Departed{WorkerRef: w.WorkerRef, At: at, Why: why}
	for _, st := range w.Streams {
		gone.Keys += st.Holder.Count()
	}
	if len(r.departed) == maxDeparted {
		r.departed = slices.Delete(r.departed, 0, 1)
	}
	r.departed = append(r.departed, gone)
}

// SetPeerRefuses notes whether a worker's ports refuse connections, as whoever tried
// them last has found. Peer lookups do not name such a worker, because the engine that asks
// would wait for it, and everything else treats it as suspect. instance and url are those of
// a P2PHit; the url alone may be a loopback address, which engines on many machines have. ""
// means the instance's workers without one.
//
// This is no state: it is in no digest or snapshot, and each replica finds out for itself.
// The worker's next registration, or a restore, forgets it.
//
// Concurrency: any goroutine.
func (r *Registry) SetPeerRefuses(instance, url string, refuses bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	inst := r.byID[instance]
	if inst == nil {
		return
	}
	for _, w := range inst.workers {
		if u := w.PeerInitURL.Load(); u == nil && url == "" || u != nil && *u == url {
			w.refuses.Store(refuses)
		}
	}
}

// doubtful reports whether a worker is probably gone: it sent heartbeats and has stopped,
// or its ports refuse connections.
func (w *worker) doubtful() bool { return w.Suspect.Load() || w.refuses.Load() }

// Two engines sometimes have the same instance id: a Deployment with two replicas, or a
// copied configuration. To the registry they are one worker that restarts all the time: its
// address and its numbers go to and fro. A process never changes its address, and never goes
// back to numbers that it has left. So when that happens several times in a row, there are
// two processes.
//
// This hint keeps such engines from being asked for full syncs: each
// would drop what the other has announced, and freeze its engine for that.

const (
	// rivalReturns is how often the other process must come back. A replica that was paused
	// may read old messages of a process that is gone, which look like one return or two.
	rivalReturns = 3
	// rivalSilence is the time without a return after which there is one process again. It
	// is several times the usual period of heartbeats.
	rivalSilence = 120 * second
)

// rivals is what points to a second process of a worker's name.
type rivals struct {
	other   string // the address before the present one
	returns int    // how often the other process came back, in a row
	last    Micros // when it did, or when the address changed
}

// moved notes that a worker's address has changed. A new process may have any address, but
// only a second one sends heartbeats from the address that was left.
func (v *rivals) moved(from, to string, byHeartbeat bool, at Micros) {
	if byHeartbeat && to == v.other {
		v.back(at)
	} else {
		v.returns, v.last = 0, at
	}
	v.other = from
}

// back notes that the other process came back. What follows within a second does not count:
// messages of one process that arrive over two connections may come in turn, too.
func (v *rivals) back(at Micros) {
	switch {
	case at-v.last > rivalSilence:
		v.returns = 0
	case v.returns > 0 && at-v.last < second:
		return
	}
	v.returns++
	v.last = at
}

func (v *rivals) active(now Micros) bool {
	return v.returns >= rivalReturns && now-v.last <= rivalSilence
}

// rival returns the address of the other engine that uses a worker's name, or "".
func (w *worker) rival(now Micros) string {
	switch {
	case !w.rivals.active(now):
		return ""
	case w.rivals.other == "":
		return "an unknown address"
	}
	return w.rivals.other
}
