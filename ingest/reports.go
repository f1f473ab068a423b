package ingest

import (
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// takeReport passes on the report in a message, if it has one. Only registered workers count, because that limits the
// number of reports. The next report of any other makes up for this one.
func (s *Server) takeReport(w registry.WorkerRef, text string) {
	if text == "" || s.opts.OnReport == nil {
		return
	}
	report, err := pluginwire.ParseReport(text)
	if err != nil {
		s.warnAboutSender(w.Instance, "ignored an invalid report from the engine plugin", "error", err)
		return
	}
	if _, isRegistered := s.opts.State.Registry().Worker(w); isRegistered {
		s.opts.OnReport(w, report)
	}
}

// takeSample passes on the sample in a batch of events, if it has one.
func (p *puller) takeSample(instance, text string) {
	if text == "" || p.s.opts.OnSample == nil {
		return
	}
	var err error
	if p.sample, err = pluginwire.ParseSample(p.sample[:0], text); err != nil {
		p.s.warnAboutSender(instance, "ignored an invalid sample from the engine plugin", "error", err)
		return
	}
	p.s.opts.OnSample(instance, p.sample)
}

// EventConnections returns the number of workers that are connected to the ports for cache events. It must not be
// called during Open.
func (s *Server) EventConnections() (n int) {
	for _, p := range s.pullers {
		n += p.sock.Peers()
	}
	return n
}
