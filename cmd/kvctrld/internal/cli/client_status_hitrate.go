package cli

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// maxStatusModels is the number of models whose hit rates status --verbose prints. The JSON output has all of them.
const maxStatusModels = 5

// printHitRate prints the served hit rate and the recomputed share of the MP servers, and with verbose, those of
// each model.
func printHitRate(w io.Writer, status replica.Status, verbose bool) {
	report := status.HitRate
	switch {
	case status.Servers == 0:
		return
	case report == nil:
		row(w, "Served hit rate: not measured yet")
		return
	case report.Stale:
		rowf(w, "Served hit rate: unknown, because %s has no recent figures from the leader", status.NodeID)
		return
	}
	rowf(w, "Served hit rate (last %d min): %s", report.WindowSeconds/60, describeServed(report))
	if coverage := report.Servers; coverage.Failed > 0 {
		example := ""
		if len(coverage.Errors) > 0 {
			example = fmt.Sprintf(" (%s: %s)", coverage.Errors[0].Server, coverage.Errors[0].Error)
		}
		rowf(w, "    cannot scrape %d of %s%s", coverage.Failed,
			plural.Count(coverage.Failed+coverage.Scraped, "MP server"), example)
	}
	if verbose {
		printModelHitRates(w, report.Models)
	}
}

// describeServed describes the served hit rate of the fleet, or says why there is none.
func describeServed(report *hitrate.Report) string {
	var text string
	switch {
	case report.WithGPU != nil || report.Served != nil:
		return describeRates(report.Rates)
	case report.Servers.Off:
		text = "not measured, because the leader runs with --scrape-servers=false"
	case report.Servers.Scraped == 0:
		text = "unknown"
	default:
		text = "no lookups"
	}
	return text + describeRecomputed(report.Rates)
}

// describeRates gives shares of whole prompts, unless the servers do not count those.
func describeRates(r hitrate.Rates) string {
	text := formatRate(r.WithGPU)
	switch {
	case r.WithGPU == nil:
		text = formatRate(r.Served) + " of the tokens that vLLM lacked"
		if r.L1 != nil {
			text += fmt.Sprintf(" (L1 %s, L2 and peers %s)", formatRate(r.L1), formatRate(r.L2))
		}
	case r.VLLM == nil:
	case r.L1 == nil || *r.Served == 0:
		text += fmt.Sprintf(" (vLLM %s, LMCache %s)", formatRate(r.VLLM), formatRate(r.LMCache))
	default:
		scale := *r.LMCache / *r.Served
		text += fmt.Sprintf(" (vLLM %s, L1 %s, L2 and peers %s)", formatRate(r.VLLM), formatRate(new(*r.L1*scale)),
			formatRate(new(*r.L2*scale)))
	}
	return text + describeRecomputed(r)
}

func describeRecomputed(r hitrate.Rates) string {
	switch {
	case r.Recomputed != nil:
		return "; recomputed share " + formatRate(r.Recomputed)
	case r.RecomputedShare != nil:
		return "; another server held " + formatRate(r.RecomputedShare) + " of the computed tokens"
	}
	return ""
}

// printModelHitRates prints a line for each of the busiest models, if more than one has been used recently.
func printModelHitRates(w io.Writer, models map[string]hitrate.Figures) {
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(models)), func(name string) bool {
		return models[name].Served == nil && models[name].WithGPU == nil
	})
	if len(names) < 2 {
		return
	}
	slices.SortStableFunc(names, func(a, b string) int {
		return cmp.Compare(models[b].Total.Requested, models[a].Total.Requested)
	})
	for _, name := range names[:min(len(names), maxStatusModels)] {
		rowf(w, "    %s: %s", name, describeRates(models[name].Rates))
	}
	if more := len(names) - maxStatusModels; more > 0 {
		rowf(w, "    and %d more; see --json", more)
	}
}

func formatRate(rate *float64) string {
	if rate == nil {
		return "unknown"
	}
	return fmt.Sprintf("%.1f%%", 100**rate)
}
