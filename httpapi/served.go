package httpapi

import (
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
	"github.com/kvctrl/kvctrl/registry"
)

// This file presents the served hit rate, which package reports derives from the engines' heartbeats.

// describeHitRate adds the served hit rate to a status, and a notice if it has dropped.
func (s *Server) describeHitRate(engines []registry.InstanceInfo, st *replica.Status, problems *replica.Problems) {
	if len(engines) == 0 || !s.opts.Reports.HasTotals() {
		return
	}
	st.EngineHitRate = new(s.opts.Reports.Fleet(engines))
	if drop := s.opts.Reports.Drop(engines); drop != nil {
		problems.AddFinding(replica.DescribeDrop(*drop, replica.Engines, st.EngineHitRate.EvictionAge))
	}
}

// servedSample holds the figures for one scrape.
type servedSample struct {
	hasTotals bool
	fleet     hitrate.EngineReport
	engines   map[string]*hitrate.EngineFigures // only those that are known
}

func (s *Server) sampleServed() servedSample {
	registered := s.opts.State.Registry().Instances()
	sample := servedSample{hasTotals: s.opts.Reports.HasTotals(), fleet: s.opts.Reports.Fleet(registered),
		engines: map[string]*hitrate.EngineFigures{}}
	for _, e := range registered {
		if figures := s.opts.Reports.Engine(e.Instance); figures != nil {
			sample.engines[strings.ToValidUTF8(e.Instance, "?")] = figures
		}
	}
	return sample
}

// servedMetrics have no series for what is unknown.
func servedMetrics() []scrape.Family[servedSample] {
	type emitter = func(float64, ...string)
	const wholeFleet = " All replicas report the whole fleet."
	bySource := func(t hitrate.EngineTokens, emit emitter, labels ...string) {
		for source, n := range map[string]uint64{
			"vllm": t.VLLM, "lmcache": t.LMCache, "peer": t.Peer, "computed": t.Computed,
		} {
			emit(float64(n), append(labels, source)...)
		}
	}
	ofFleet := func(values func(hitrate.EngineTokens, emitter)) func(servedSample, emitter) {
		return func(s servedSample, emit emitter) {
			if s.hasTotals && (s.fleet.Measured > 0 || s.fleet.Total != hitrate.EngineTokens{}) {
				values(s.fleet.Total, emit)
			}
		}
	}
	return []scrape.Family[servedSample]{
		{Name: "kvctrl_served_tokens_total", Kind: scrape.Counter, Labels: []string{"source"},
			Help: "Prompt tokens of the engines with the plugin, by source: vllm (its own prefix cache), lmcache, " +
				"peer or computed. The share of the first three is the served hit rate." + wholeFleet,
			Values: ofFleet(func(t hitrate.EngineTokens, emit emitter) { bySource(t, emit) })},
		{Name: "kvctrl_served_lost_tokens_total", Kind: scrape.Counter, Labels: []string{"cause"},
			Help: "Computed tokens that the engine once held, by the cause of their loss: evicted, or cleared by a " +
				"command or a reset." + wholeFleet,
			Values: ofFleet(func(t hitrate.EngineTokens, emit emitter) {
				emit(float64(t.Evicted), "evicted")
				emit(float64(t.Cleared), "cleared")
			})},
		{Name: "kvctrl_served_recomputed_tokens_total", Kind: scrape.Counter,
			Help: "Computed tokens that another engine held, estimated from samples. Divide by " +
				"kvctrl_served_tokens_total for the recomputed share." + wholeFleet,
			Values: ofFleet(func(t hitrate.EngineTokens, emit emitter) {
				if t.Compared > 0 {
					emit(float64(t.Recomputed))
				}
			})},
		{Name: "kvctrl_served_engines", Kind: scrape.Gauge, Labels: []string{"state"},
			Help: "Engines that report their tokens (state=measured) or do not (state=unknown). The served hit rate " +
				"covers only the former.",
			Values: func(s servedSample, emit emitter) {
				emit(float64(s.fleet.Measured), "measured")
				emit(float64(s.fleet.Unknown), "unknown")
			}},
		{Name: "kvctrl_served_engine_tokens_total", Kind: scrape.Counter, Labels: []string{"instance_id", "source"},
			Help: "Like kvctrl_served_tokens_total, for each registered engine.",
			Values: func(s servedSample, emit emitter) {
				for name, e := range s.engines {
					bySource(e.Total, emit, name)
				}
			}},
		{Name: "kvctrl_served_engine_eviction_age_seconds", Kind: scrape.Gauge, Labels: []string{"instance_id"},
			Help: "Mean time for which the chunks that an engine has evicted in the last five minutes had been " +
				"unused. Absent if it has evicted none.",
			Values: func(s servedSample, emit emitter) {
				for name, e := range s.engines {
					if e.EvictionAge != nil {
						emit(*e.EvictionAge, name)
					}
				}
			}},
	}
}
