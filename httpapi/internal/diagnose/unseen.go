package diagnose

import (
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

// ReportUnseen calls add for each running engine whose chunks no lookup can find: its cache events do not arrive, or
// kvctrl cannot compute its keys.
func ReportUnseen(collector *reports.Collector, finder *promptkeys.Finder, engines []registry.InstanceInfo,
	now time.Time, add func(problem.Finding)) {
	checks := hashChecks{}
	unconnected := collector.Unconnected()
	for _, engine := range engines {
		var events, keys problem.Finding
		for _, info := range engine.Workers {
			if info.Liveness != registry.Alive || info.Rival != "" { // It has another problem.
				continue
			}
			w, hasReported := collector.Worker(info)
			if !hasReported {
				sinceHeartbeat := now.Sub(time.UnixMicro(int64(info.LastHeartbeat)))
				if info.Beats && unconnected-sinceHeartbeat >= reports.StallTime {
					events = problem.EventsMissing.New(
						"its heartbeats arrive, but no replica has a connection on its port for cache events")
				}
				continue
			}
			if w.Missing > 0 && !events.Urgent {
				events = missingEvents(w)
			}
			if h := (hashing{w.ChunkSize, w.ProbeKey}); h.chunkSize > 0 && keys.Code == "" {
				keys = checks.check(finder, h)
			}
		}
		for _, f := range []problem.Finding{events, keys} {
			if f.Code != "" {
				add(f.Of(problem.Engine, engine.Instance))
			}
		}
	}
}

func missingEvents(w reports.Worker) problem.Finding {
	f := problem.EventsMissing.Newf("its heartbeats arrive, but its cache events have not for %s, so lookups are out "+
		"of date by %s", replica.Ago(w.Stalled), plural.Count(w.Missing, "event"))
	if w.IsBlocked {
		return f
	}
	return f.NoticeIf(true).WithAdvice("no action needed after a failover: its next event repairs the index. " +
		"Otherwise, " + f.Advice)
}

// hashing is the key that an engine computes for a fixed chunk, which shows its hash profile.
type hashing struct {
	chunkSize int
	key       registry.Key
}

// hashingOf returns false unless a worker of the engine has reported its hashing.
func hashingOf(collector *reports.Collector, engine registry.InstanceInfo) (hashing, bool) {
	for _, info := range engine.Workers {
		if w, _ := collector.Worker(info); w.ChunkSize > 0 {
			return hashing{w.ChunkSize, w.ProbeKey}, true
		}
	}
	return hashing{}, false
}

// hashChecks holds the results of checkHashing. A fleet has few different ones.
type hashChecks map[hashing]problem.Finding

func (c hashChecks) check(finder *promptkeys.Finder, h hashing) problem.Finding {
	if _, isChecked := c[h]; !isChecked {
		c[h] = checkHashing(finder, h.chunkSize, h.key)
	}
	return c[h]
}

// checkHashing returns an empty finding if lookups compute the same keys as an engine.
func checkHashing(finder *promptkeys.Finder, chunkSize int, probe registry.Key) problem.Finding {
	const consequence = ", so no lookup finds its chunks"
	profile, isTried := finder.Identify(chunkSize, probe)
	restartWith := func(f problem.Finding, flags string) problem.Finding {
		return f.WithAdvice("restart it with the same settings as the other engines, or restart every replica with " +
			flags)
	}
	switch {
	case isTried:
		return problem.Finding{}
	case profile != "" && !finder.IsAuto():
		return restartWith(
			problem.KeysUnknown.Newf("it hashes with %s and chunks of %d tokens"+consequence, profile, chunkSize),
			fmt.Sprintf("--hash %s --chunk-size %d", profile, chunkSize))
	case !finder.TriesChunkSize(chunkSize):
		return restartWith(problem.KeysUnknown.Newf("its chunk_size is %d"+consequence, chunkSize),
			fmt.Sprintf("--hash auto and %d in --chunk-sizes", chunkSize))
	}
	return problem.KeysUnknown.New("its hashes match no profile that kvctrl tries" + consequence)
}
