package fsm

import (
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// EncodeLivenessReport returns the log entry for a liveness report. The entry needs up to 10 bytes per worker, plus
// each instance's name once. 10,000 instances with 48-byte names would exceed MaxEntry, so the caller must split large
// reports, both Heard and Expired.
func EncodeLivenessReport(l registry.LivenessReport) []byte {
	var d dictionary
	var workers codec.Fields
	d.lease(&workers, &l)
	f := codec.Fields{Out: appendHeader(nil, TypeLivenessReport)}
	leaseTimes(&f, &l)
	d.fields(&f, false)
	return seal(append(f.Out, workers.Out...))
}

func (d *decoder) lease(c *codec.Reader, _ uint8) any {
	l, f := registry.LivenessReport{}, codec.Fields{In: c}
	leaseTimes(&f, &l)
	d.names.fields(&f, false)
	d.names.lease(&f, &l)
	return l
}

func leaseTimes(f *codec.Fields, l *registry.LivenessReport) {
	codec.Ints(f, &l.At, &l.SuspectAfter, &l.SyncTimeout)
}

// lease encodes or decodes the workers of a liveness report, as indexes into the dictionary.
func (d *dictionary) lease(f *codec.Fields, l *registry.LivenessReport) {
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

// before encodes or decodes the time t as its distance before the reference time then.
func before(f *codec.Fields, then registry.Micros, t *registry.Micros) {
	ago := then - *t
	if codec.Ints(f, &ago); f.In != nil {
		*t = then - ago
	}
}
