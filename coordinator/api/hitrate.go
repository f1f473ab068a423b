package api

import (
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// hitRateReport returns the served hit rate and the recomputed share, or nil if there are no figures yet.
func (s *Server) hitRateReport() *hitrate.Report {
	if s.opts.HitRate == nil {
		return nil
	}
	return s.opts.HitRate()
}

// addHitRateDrop adds a notice if the served hit rate has dropped. report may be nil.
func addHitRateDrop(report *hitrate.Report, problems *replica.Problems) {
	if report != nil && report.Drop != nil {
		problems.AddFinding(replica.DescribeDrop(*report.Drop, replica.Servers, nil))
	}
}

// failureProblems maps each operation of an MP server to the problem of its failures, and its description.
var failureProblems = map[hitrate.Operation]struct {
	*problem.Type
	detail string
}{
	hitrate.L1Store: {problem.L1StoresFailing, "cannot allocate L1 memory, so chunks are dropped instead of cached"},
	hitrate.L1Read:  {problem.L1ReadsFailing, "reads from L1 are failing, so cached chunks are lost"},
	hitrate.L2Load:  {problem.L2LoadsFailing, "loads from L2 or peers are failing, so engines recompute the chunks"},
}

// addCountedFailures adds the failures that registered MP servers show only in their counters. report may be nil.
func (s *Server) addCountedFailures(report *hitrate.Report, problems *replica.Problems) {
	if report == nil {
		return
	}
	for _, f := range report.Failures {
		if p, known := failureProblems[f.Operation]; known && s.opts.Directory.IsActive(f.Server) {
			problems.AddFinding(
				p.Newf("%s (%d of the last %d)", p.detail, f.Failed, f.Attempted).Of(problem.Server, f.Server))
		}
	}
}

// hitRateMetrics returns the counters behind the served hit rate and the recomputed share. They have no series until
// something has been measured.
func (s *Server) hitRateMetrics() []metricFamily {
	type emitter = func(float64, ...string)
	family := func(name, help string, labels []string, emitModel func(string, hitrate.Tokens, emitter)) metricFamily {
		return metricFamily{Name: name, Help: help + " All replicas report the whole fleet.", Kind: scrape.Counter,
			Labels: labels, Values: func(_ *planeSample, emit emitter) {
				if report := s.hitRateReport(); report != nil {
					for model, figures := range report.Models {
						emitModel(model, figures.Total, emit)
					}
				}
			}}
	}
	byModel := func(name, help string, value func(hitrate.Tokens) uint64) metricFamily {
		return family(name, help, []string{"model"}, func(model string, tokens hitrate.Tokens, emit emitter) {
			emit(float64(value(tokens)), model)
		})
	}
	return []metricFamily{
		byModel("kvctrl_coordinator_served_requested_tokens_total",
			"Tokens that engines looked up in MP servers, by model. Excludes the prefix that an engine had on its GPU.",
			func(t hitrate.Tokens) uint64 { return t.Requested }),
		family("kvctrl_coordinator_served_hit_tokens_total",
			"Tokens that MP servers found for their engines, by model and tier: l1, l2 (including peers) or unknown. "+
				"Divide by kvctrl_coordinator_served_requested_tokens_total for the servers' own hit rate.",
			[]string{"model", "tier"}, func(model string, t hitrate.Tokens, emit emitter) {
				emit(float64(t.HitL1), model, "l1")
				emit(float64(t.HitL2), model, "l2")
				if byTier := t.HitL1 + t.HitL2; t.Hit > byTier {
					emit(float64(t.Hit-byTier), model, "unknown")
				}
			}),
		byModel("kvctrl_coordinator_served_prompt_tokens_total",
			"Tokens in the prompts of engines with an MP server, by model.",
			func(t hitrate.Tokens) uint64 { return t.Prompt }),
		byModel("kvctrl_coordinator_served_prompt_hit_tokens_total",
			"Prompt tokens that the engine's GPU cache or its MP server had, by model. "+
				"Divide by kvctrl_coordinator_served_prompt_tokens_total for the served hit rate.",
			func(t hitrate.Tokens) uint64 { return t.PromptHit }),
		byModel("kvctrl_coordinator_computed_tokens_total",
			"Tokens that engines computed and stored in MP servers, by model.",
			func(t hitrate.Tokens) uint64 { return t.Computed }),
		byModel("kvctrl_coordinator_recomputed_tokens_total",
			"Computed tokens that another MP server already held, by model. "+
				"Divide by kvctrl_coordinator_served_prompt_tokens_total for the recomputed share.",
			func(t hitrate.Tokens) uint64 { return t.Recomputed }),
		gaugeVec("kvctrl_coordinator_served_servers", "scrape",
			"MP servers whose counters the leader can read (scrape=ok) or cannot read (scrape=failed). The served hit "+
				"rate covers only the former.",
			func(*planeSample) map[string]int {
				report := s.hitRateReport()
				if report == nil || report.Stale {
					return nil
				}
				return map[string]int{"ok": report.Servers.Scraped, "failed": report.Servers.Failed}
			}),
	}
}
