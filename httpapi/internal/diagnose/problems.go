package diagnose

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

// ReportProblems calls add for each unhealthy worker of an engine. If all workers have the same problem, it reports the
// problem once, for the engine.
func ReportProblems(engine registry.InstanceInfo, now time.Time, add func(problem.Finding)) {
	found := make([]problem.Finding, len(engine.Workers))
	same := true
	for i, w := range engine.Workers {
		found[i] = workerProblem(w, now)
		same = same && found[i].Code == found[0].Code && found[i].Advice == found[0].Advice &&
			found[i].Urgent == found[0].Urgent
	}
	for i, p := range found {
		switch {
		case p.Code == "":
		case same:
			add(p.Of(problem.Engine, engine.Instance))
			return
		default: // The name has the format that kvctrld forget accepts.
			add(p.Of(problem.Worker, fmt.Sprintf("%s/%d", engine.Instance, engine.Workers[i].Worker)))
		}
	}
}

// ReportOverdueSync calls add if an engine waits for the full sync that repairs its CPU cache's index, and nothing else
// explains that. The wait is routine until it has outlasted the normal time of the problem.
func ReportOverdueSync(engine registry.InstanceInfo, now time.Time, add func(problem.Finding)) {
	isLossyCPU := func(l registry.LocationInfo) bool { return l.Lossy && l.Location == registry.CPULocation }
	for _, w := range engine.Workers {
		if slices.ContainsFunc(w.Locations, isLossyCPU) && !w.Unverified && !workerProblem(w, now).Urgent {
			add(problem.SyncOverdue.New("its index stays incomplete after lost events, so lookups miss some of "+
				"its chunks").Of(problem.Engine, engine.Instance))
			return
		}
	}
}

// workerProblem returns a worker's most important problem, which often causes its other problems. A problem that is not
// urgent clears without intervention. An empty Code means that the worker is healthy.
func workerProblem(w registry.WorkerInfo, now time.Time) problem.Finding {
	var lost []string
	for _, l := range w.Locations {
		if l.Lossy {
			lost = append(lost, l.Location)
		}
	}
	slices.Sort(lost)
	found := func(t *problem.Type, detail string) problem.Finding {
		if len(lost) > 0 {
			detail += "; events were lost for " + strings.Join(lost, " and ") + ", so lookups miss some of its chunks"
		}
		return t.New(detail)
	}
	switch {
	case w.Rival != "":
		return found(problem.SameInstanceID,
			"another engine at "+w.Rival+" has the same instance id, and each overwrites the other's index entries")
	case w.Unregistered:
		return found(problem.WorkerUnregistered,
			"not registered, so it receives no commands, and the chunks it stored earlier are not indexed")
	case w.Liveness != registry.Alive:
		return found(problem.WorkerSuspect,
			"no heartbeat or event for "+replica.Ago(now.Sub(time.UnixMicro(int64(w.LastSeen)))))
	case w.SyncState == registry.SyncUnrepaired:
		return found(problem.Unrepaired, "a full sync cannot be requested, because none of its heartbeats has arrived")
	case w.SyncFailures > 0:
		return found(problem.Syncing, "full syncs are failing")
	case w.SyncState == registry.SyncWanted && w.Unverified:
		return found(problem.Syncing, "restored from a backup, and has not contacted this cluster yet").NoticeIf(true).
			WithAdvice("if the replicas have new addresses, give them to the engine's load balancer")
	case w.SyncState == registry.SyncWanted || w.SyncState == registry.SyncSyncing:
		return found(problem.Syncing, "a full sync is pending or in progress").NoticeIf(true).
			WithAdvice("no action needed unless it lasts: a full sync takes seconds, but may be queued behind others")
	case len(lost) > 0:
		return found(problem.StreamLossy, "a full sync cannot repair the index")
	}
	return problem.Finding{}
}
