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

// flawOf returns what is wrong with a worker, and what ends it: the first thing to mend, which is often the cause of
// others. If that is not urgent, it ends by itself, and only explains why a lookup finds nothing. Without a code, all
// is well.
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
			detail += ": events are lost in " + strings.Join(lost, " and ") + ", so some of its chunks are not found"
		}
		return replica.Problem{Reason: replica.Reason{Code: code, Detail: detail, Advice: advice}, Urgent: true}
	}
	switch {
	case w.Rival != "":
		return flaw("same_instance_id",
			"another engine at "+w.Rival+" has the same name, and each replaces what is known of the other",
			"give each engine a name of its own (lmcache_instance_id), and restart them")
	case w.Unregistered:
		return flaw("worker_unregistered",
			"it is not registered, so it gets no commands, and what it stored before is not known",
			"restart the engine; with lmcache_worker_heartbeat_time, it would have come back by itself")
	case w.Liveness != registry.Alive:
		return flaw("worker_suspect", "silent for "+replica.Ago(now.Sub(time.UnixMicro(int64(w.LastHeard)))),
			"look at the engine; if it is gone for good: kvctrld forget NAME")
	case w.SyncState == registry.SyncUnrepaired:
		return flaw("unrepaired", "it cannot be asked what it holds, because it has sent no heartbeat",
			"set lmcache_worker_heartbeat_time on the engine, and restart it")
	case w.SyncFailures > 0:
		return flaw("syncing", "full syncs fail", "the log of the engine says why; it is asked again")
	case w.SyncState == registry.SyncWanted || w.SyncState == registry.SyncSyncing:
		p := flaw("syncing", "a full sync is to tell what it holds",
			"nothing: it takes seconds, but some may wait for others")
		p.Urgent = len(lost) > 0
		return p
	case len(lost) > 0:
		return flaw("stream_lossy", "no full sync repairs this", "nothing: it is complete again when the engine has "+
			"evicted everything there, or restarts. If there are new gaps, look at the network and at the engine's log")
	}
	return replica.Problem{}
}
