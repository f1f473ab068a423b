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

// printHitRate prints the served hit rate and the recomputed share of the MP servers. Unless verbose is set, they
// share one line.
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
	period := fmt.Sprintf("last %d min", report.WindowSeconds/60)
	served := describeServed(report)
	if share := report.RecomputedShare; share != nil && !verbose {
		served += "; recomputed share " + formatRate(share)
	}
	rowf(w, "Served hit rate (%s): %s", period, served)
	if coverage := report.Servers; coverage.Failed > 0 {
		example := ""
		if len(coverage.Errors) > 0 {
			example = fmt.Sprintf(" (%s: %s)", coverage.Errors[0].Server, coverage.Errors[0].Error)
		}
		rowf(w, "    cannot scrape %d of %s%s", coverage.Failed,
			plural.Count(coverage.Failed+coverage.Scraped, "MP server"), example)
	}
	if !verbose {
		return
	}
	printModelHitRates(w, report.Models)
	if share := report.RecomputedShare; share != nil {
		rowf(w, "Recomputed share (%s): %s of newly computed tokens were cached on another server",
			period, formatRate(share))
	} else if report.Servers.Off || report.Servers.Failed > 0 { // Without counters, a load looks like a computation.
		rowf(w, "Recomputed share (%s): unknown", period)
	} else {
		rowf(w, "Recomputed share (%s): unknown, no computed tokens were seen", period)
	}
}

// describeServed describes the served hit rate of the fleet, or says why there is none.
func describeServed(report *hitrate.Report) string {
	var text string
	switch {
	case report.Served != nil:
		text = formatRate(report.Served)
	case report.Servers.Off:
		return "not measured, because the leader runs with --scrape-servers=false"
	case report.Servers.Scraped == 0:
		return "unknown"
	default:
		text = "no lookups"
	}
	if report.L1 != nil {
		text += fmt.Sprintf(" (L1 %s, L2 and peers %s)", formatRate(report.L1), formatRate(report.L2))
	}
	if report.WithGPU != nil {
		text += fmt.Sprintf("; %s including GPU caches", formatRate(report.WithGPU))
	}
	return text
}

// printModelHitRates prints a line for each of the busiest models, if more than one has been used recently.
func printModelHitRates(w io.Writer, models map[string]hitrate.Figures) {
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(models)), func(name string) bool {
		return models[name].Served == nil
	})
	if len(names) < 2 {
		return
	}
	slices.SortStableFunc(names, func(a, b string) int {
		return cmp.Compare(models[b].Total.Requested, models[a].Total.Requested)
	})
	for _, name := range names[:min(len(names), maxStatusModels)] {
		m := models[name]
		rowf(w, "    %s: %s (L1 %s, L2 and peers %s), recomputed share %s", name,
			formatRate(m.Served), formatRate(m.L1), formatRate(m.L2), formatRate(m.RecomputedShare))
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
