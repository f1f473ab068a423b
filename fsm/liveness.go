package fsm

import (
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// EncodeLivenessReport returns the log entry for a liveness report. The entry needs up to 10 bytes per worker, plus
// each instance's name once. 10,000 instances with 48-byte names would exceed MaxEntry, so the caller must split large
// reports, both LastSeen and Expired.
func EncodeLivenessReport(l registry.LivenessReport) []byte {
	var d dictionary
	var workers codec.Fields
	d.codeLivenessWorkers(&workers, &l)
	f := codec.Fields{Out: appendHeader(nil, TypeLivenessReport)}
	codeLivenessTimes(&f, &l)
	d.fields(&f, false)
	return seal(append(f.Out, workers.Out...))
}

// decodeLivenessReport decodes an entry's body into a registry.LivenessReport. Errors are recorded in c.
func (d *decoder) decodeLivenessReport(c *codec.Reader, _ uint8) any {
	var l registry.LivenessReport
	f := codec.Fields{In: c}
	codeLivenessTimes(&f, &l)
	d.dict.fields(&f, false)
	d.dict.codeLivenessWorkers(&f, &l)
	return l
}

// codeLivenessTimes encodes or decodes the timestamp and the timeouts of a liveness report.
func codeLivenessTimes(f *codec.Fields, l *registry.LivenessReport) {
	codec.Ints(f, &l.At, &l.SuspectAfter, &l.SyncTimeout)
}

// codeLivenessWorkers encodes or decodes the workers of a liveness report, as indexes into the dictionary.
func (d *dictionary) codeLivenessWorkers(f *codec.Fields, l *registry.LivenessReport) {
	codec.List(f, "heard workers", 3, &l.LastSeen, func(h *registry.LastSeen) {
		d.codeWorker(f, &h.WorkerRef)
		codeTimeBefore(f, l.At, &h.Any)
		hasHeartbeat := h.Heartbeat != 0
		f.Bool(&hasHeartbeat)
		if hasHeartbeat {
			codeTimeBefore(f, l.At, &h.Heartbeat)
		}
	})
	codec.List(f, "expired workers", 1, &l.Expired, func(w *registry.WorkerRef) { d.codeWorker(f, w) })
}

// codeTimeBefore encodes or decodes the time t as the interval from t to reference.
func codeTimeBefore(f *codec.Fields, reference registry.Micros, t *registry.Micros) {
	ago := reference - *t
	codec.Ints(f, &ago)
	if f.In != nil {
		*t = reference - ago
	}
}
