package diagnose

import (
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// Writes keep failing if minFailedWrites have failed in a row, over at least minFailureTime, and the last at most
// maxFailureAge ago. After that, an idle engine's disk may well have been repaired.
const (
	minFailedWrites = 3
	minFailureTime  = time.Minute
	maxFailureAge   = 10 * time.Minute
)

// ReportFailingDisks calls add for each running engine with a rank whose writes to its disk keep failing.
func ReportFailingDisks(collector *reports.Collector, engines []registry.InstanceInfo, add func(problem.Finding)) {
	for _, engine := range engines {
		for _, info := range engine.Workers {
			w, _ := collector.Worker(info)
			if info.Liveness != registry.Alive || w.Disk == nil {
				continue
			}
			span := time.Duration(w.Disk.FirstFailureMs-w.Disk.LastFailureMs) * time.Millisecond
			age := time.Duration(w.Disk.LastFailureMs) * time.Millisecond
			if w.Disk.FailedWrites >= minFailedWrites && span >= minFailureTime && age <= maxFailureAge {
				add(problem.DiskWritesFail.Newf("the last %d writes of worker %d to its disk have failed, over %s: %q",
					w.Disk.FailedWrites, info.Worker, replica.Ago(span), w.Disk.WriteError,
				).Of(problem.Engine, engine.Instance))
				break
			}
		}
	}
}

// describeRestart says what has become of a removed worker's chunks, or what will when its engine restarts.
func (x *explainer) describeRestart(ref registry.WorkerRef) string {
	const memory = "An engine loses the chunks in its memory when it stops"
	disk, isKnown := x.reports.LastDisk(ref)
	current, isBack := x.reg.Worker(ref)
	if isBack {
		var w reports.Worker
		w, isKnown = x.reports.Worker(current)
		disk = w.Disk
	}
	switch {
	case !isKnown:
		return memory + ". Those on its disk return only with the plugin of 0.18 or later, and with the same " +
			"weights and settings."
	case disk == nil || !disk.Persistent:
		return memory + ", and this one reports no disk that survives a restart."
	case !isBack:
		return memory + ". Those on its disk return when an engine with the same weights and settings starts on " +
			"that volume."
	case disk.Recovery != pluginwire.Recovered:
		return memory + ". This one is still recovering its disk, so try again shortly."
	case disk.RecoveredChunks == 0:
		return memory + ". This one has recovered nothing from its disk, and its log says why."
	}
	return fmt.Sprintf("%s. This one has recovered %s from its disk.", memory,
		plural.Count(disk.RecoveredChunks, "chunk"))
}
