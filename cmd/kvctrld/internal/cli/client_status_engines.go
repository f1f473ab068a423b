package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file prints the served hit rate of in-process engines.

// maxStatusEngines is the number of engines whose hit rates status --verbose prints.
const maxStatusEngines = 20

// printEngineHitRate prints the fleet's served hit rate by source, or why it is unknown.
func printEngineHitRate(w io.Writer, status replica.Status) {
	report := status.EngineHitRate
	if report == nil {
		return
	}
	label := "Served hit rate"
	if status.Servers > 0 {
		label += " of in-process engines"
	}
	if report.Measured == 0 {
		rowf(w, "%s: unknown, until an engine sends heartbeats with the plugin of 0.17 or later", label)
		return
	}
	text := "no requests"
	if report.Served != nil {
		text = fmt.Sprintf("%s (vLLM %s, LMCache %s, peers %s)",
			formatRate(report.Served), formatRate(report.VLLM), formatRate(report.LMCache), formatRate(report.Peer))
	}
	if report.Recomputed != nil {
		text += "; recomputed share " + formatRate(report.Recomputed)
	}
	if report.Evicted != nil && report.EvictionAge != nil {
		text += fmt.Sprintf("; %s lost to evictions, after %s unused", formatRate(report.Evicted),
			formatEvictionAge(report.EvictionAge))
	}
	if report.Unknown > 0 {
		text += fmt.Sprintf("; unknown for %d of %s", report.Unknown,
			plural.Count(report.Measured+report.Unknown, "engine"))
	}
	rowf(w, "%s (last %d min): %s", label, report.WindowSeconds/60, text)
}

// printEngineHitRates prints a table of the engines with the lowest hit rates.
func (c *clientCommand) printEngineHitRates(w io.Writer, status replica.Status) {
	if status.EngineHitRate == nil || status.EngineHitRate.Measured == 0 || status.Ports.Engines == 0 {
		return
	}
	fleet, err := decodeResponse[httpapi.Instances](c.get(replica.Engines, "/instances"))
	if err != nil {
		rowf(w, "    cannot list the engines: %v", err)
		return
	}
	rank := func(figures *hitrate.EngineFigures) float64 {
		if figures == nil || figures.Served == nil {
			return 2 // after all rates
		}
		return *figures.Served
	}
	engines := fleet.Instances
	slices.SortStableFunc(engines, func(a, b httpapi.ListedInstance) int {
		return cmp.Compare(rank(a.HitRate), rank(b.HitRate))
	})
	row(w)
	row(w, "ENGINE", "SERVED", "VLLM", "LMCACHE", "PEERS", "RECOMPUTED", "LOST TO EVICTIONS", "EVICTION AGE")
	for _, e := range engines[:min(len(engines), maxStatusEngines)] {
		switch f := e.HitRate; {
		case f == nil:
			row(w, e.Instance, "unknown", "-", "-", "-", "-", "-", "-")
		case f.Served == nil:
			row(w, e.Instance, "no requests", "-", "-", "-", "-", "-", formatEvictionAge(f.EvictionAge))
		default:
			row(w, e.Instance, formatRate(f.Served), formatRate(f.VLLM), formatRate(f.LMCache), formatRate(f.Peer),
				formatRate(f.Recomputed), formatRate(f.Evicted), formatEvictionAge(f.EvictionAge))
		}
	}
	if more := len(engines) - maxStatusEngines; more > 0 {
		rowf(w, "and %d more; see kvctrld instances --json", more)
	}
	row(w)
}

func formatEvictionAge(seconds *float64) string {
	if seconds == nil {
		return "-"
	}
	return replica.Ago(time.Duration(*seconds * float64(time.Second)))
}
