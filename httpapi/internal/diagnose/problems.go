package diagnose

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

// ReportProblems calls add for each unhealthy worker of an engine. If all workers have the same problem, it reports the
// problem once, for the engine.
func ReportProblems(engine registry.InstanceInfo, now time.Time, add func(kind, name string, p replica.Problem)) {
	found, same := make([]replica.Problem, len(engine.Workers)), true
	for i, w := range engine.Workers {
		found[i] = workerProblem(w, now)
		same = same && found[i].Code == found[0].Code && found[i].Advice == found[0].Advice &&
			found[i].Urgent == found[0].Urgent
	}
	for i, p := range found {
		switch {
		case p.Code == "":
		case same:
			add("engine", engine.Instance, p)
			return
		default: // The name has the format that kvctrld forget accepts.
			add("worker", fmt.Sprintf("%s/%d", engine.Instance, engine.Workers[i].Worker), p)
		}
	}
}

// workerProblem returns a worker's most important problem, which often causes its other problems. A problem that is not
// urgent clears without intervention. An empty Code means that the worker is healthy.
func workerProblem(w registry.WorkerInfo, now time.Time) replica.Problem {
	var lost []string
	for _, l := range w.Locations {
		if l.Lossy {
			lost = append(lost, l.Location)
		}
	}
	slices.Sort(lost)
	problem := func(code, detail, advice string) replica.Problem {
		if len(lost) > 0 {
			detail += "; events were lost for " + strings.Join(lost, " and ") + ", so lookups miss some of its chunks"
		}
		return replica.Problem{Reason: replica.Reason{Code: code, Detail: detail, Advice: advice}, Urgent: true}
	}
	switch {
	case w.Rival != "":
		return problem("same_instance_id",
			"another engine at "+w.Rival+" has the same instance id, and each overwrites the other's index entries",
			"give each engine its own lmcache_instance_id, and restart them")
	case w.Unregistered:
		return problem("worker_unregistered",
			"not registered, so it receives no commands, and the chunks it stored earlier are not indexed",
			"restart the engine; set lmcache_worker_heartbeat_time so that it registers again automatically")
	case w.Liveness != registry.Alive:
		return problem("worker_suspect",
			"no heartbeat or event for "+replica.Ago(now.Sub(time.UnixMicro(int64(w.LastHeard)))),
			"check that the engine is running; if it is permanently gone, run kvctrld forget NAME")
	case w.SyncState == registry.SyncUnrepaired:
		return problem("unrepaired", "a full sync cannot be requested, because none of its heartbeats has arrived",
			"set lmcache_worker_heartbeat_time on the engine and restart it; if it is set, check that the engine can "+
				"reach the heartbeat port at the replicas' --advertise-host")
	case w.SyncFailures > 0:
		return problem("syncing", "full syncs are failing",
			"see the engine's log for the cause; the sync is retried automatically")
	case w.SyncState == registry.SyncWanted || w.SyncState == registry.SyncSyncing:
		p := problem("syncing", "a full sync is pending or in progress",
			"no action needed: a full sync takes seconds, but may be queued behind other syncs")
		p.Urgent = false
		return p
	case len(lost) > 0:
		p := problem("stream_lossy", "a full sync cannot repair the index", "no action needed: the index is complete "+
			"again once the engine has evicted everything in that location, or restarts. "+
			"If new gaps appear, check the network and the engine's log")
		p.Urgent = false
		return p
	}
	return replica.Problem{}
}
