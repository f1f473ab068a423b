package diagnose

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

// Flaws passes on what is wrong with an engine's workers. If all have the same flaw, the engine has it.
func Flaws(engine registry.InstanceInfo, now time.Time, add func(kind, name string, p replica.Problem)) {
	found, same := make([]replica.Problem, len(engine.Workers)), true
	for i, w := range engine.Workers {
		found[i] = flawOf(w, now)
		same = same && found[i].Code == found[0].Code && found[i].Advice == found[0].Advice &&
			found[i].Urgent == found[0].Urgent
	}
	for i, p := range found {
		switch {
		case p.Code == "":
		case same:
			add("engine", engine.Instance, p)
			return
		default: // as kvctrld forget takes it
			add("worker", fmt.Sprintf("%s/%d", engine.Instance, engine.Workers[i].Worker), p)
		}
	}
}

// flawOf returns the first thing to fix about a worker, which often causes the others. A result that is not urgent is a
// notice: it clears by itself. A result without a code means that the worker is healthy.
func flawOf(w registry.WorkerInfo, now time.Time) replica.Problem {
	var lost []string
	for _, l := range w.Locations {
		if l.Lossy {
			lost = append(lost, l.Location)
		}
	}
	slices.Sort(lost)
	flaw := func(code, detail, advice string) replica.Problem {
		if len(lost) > 0 {
			detail += "; events were lost for " + strings.Join(lost, " and ") + ", so lookups miss some of its chunks"
		}
		return replica.Problem{Reason: replica.Reason{Code: code, Detail: detail, Advice: advice}, Urgent: true}
	}
	switch {
	case w.Rival != "":
		return flaw("same_instance_id",
			"another engine at "+w.Rival+" has the same instance id, and each overwrites the other's index entries",
			"give each engine its own lmcache_instance_id, and restart them")
	case w.Unregistered:
		return flaw("worker_unregistered",
			"not registered, so it receives no commands, and the chunks it stored earlier are not indexed",
			"restart the engine; set lmcache_worker_heartbeat_time so that it registers again automatically")
	case w.Liveness != registry.Alive:
		return flaw("worker_suspect",
			"no heartbeat or event for "+replica.Ago(now.Sub(time.UnixMicro(int64(w.LastHeard)))),
			"check that the engine is running; if it is permanently gone, run kvctrld forget NAME")
	case w.SyncState == registry.SyncUnrepaired:
		return flaw("unrepaired", "a full sync cannot be requested, because it has sent no heartbeat",
			"set lmcache_worker_heartbeat_time on the engine, and restart it")
	case w.SyncFailures > 0:
		return flaw("syncing", "full syncs are failing",
			"see the engine's log for the cause; the sync is retried automatically")
	case w.SyncState == registry.SyncWanted || w.SyncState == registry.SyncSyncing:
		p := flaw("syncing", "a full sync is pending or in progress",
			"no action needed: a full sync takes seconds, but may be queued behind other syncs")
		p.Urgent = false
		return p
	case len(lost) > 0:
		p := flaw("stream_lossy", "a full sync cannot repair the index", "no action needed: the index is complete "+
			"again once the engine has evicted everything in that location, or restarts. "+
			"If new gaps appear, check the network and the engine's log")
		p.Urgent = false
		return p
	}
	return replica.Problem{}
}
