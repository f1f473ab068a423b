package fsm

import (
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// EncodeLease returns the entry of a lease. It takes up to 10 bytes per worker, and each
// instance's name once. 10 000 instances with names of 48 bytes would exceed MaxEntry, so
// the caller must split a lease well before that, both Heard and Expired.
func EncodeLease(l registry.Lease) []byte {
	var d dictionary
	var workers codec.Fields
	d.lease(&workers, &l)
	f := codec.Fields{Out: appendHeader(nil, TypeLease)}
	leaseTimes(&f, &l)
	d.fields(&f, false)
	return seal(append(f.Out, workers.Out...))
}

func (d *decoder) lease(c *codec.Reader, _ uint8) any {
	l, f := registry.Lease{}, codec.Fields{In: c}
	leaseTimes(&f, &l)
	d.names.fields(&f, false)
	d.names.lease(&f, &l)
	return l
}

func leaseTimes(f *codec.Fields, l *registry.Lease) {
	codec.Ints(f, &l.At, &l.SuspectAfter, &l.SyncTimeout)
}

// lease has the workers, by their places.
func (d *dictionary) lease(f *codec.Fields, l *registry.Lease) {
	codec.List(f, "heard workers", 3, &l.Heard, func(h *registry.Heard) {
		d.worker(f, &h.WorkerRef)
		before(f, l.At, &h.Any)
		beats := h.Heartbeat != 0
		if f.Bool(&beats); beats {
			before(f, l.At, &h.Heartbeat)
		}
	})
	codec.List(f, "expired workers", 1, &l.Expired, func(w *registry.WorkerRef) { d.worker(f, w) })
}

// before is a time, as how long it was before another.
func before(f *codec.Fields, then registry.Micros, t *registry.Micros) {
	ago := then - *t
	if codec.Ints(f, &ago); f.In != nil {
		*t = then - ago
	}
}
