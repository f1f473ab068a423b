package diagnose

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/addresses"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

// affectedTime is how long an address is reported as a problem after it has made a command fail.
const affectedTime = 10 * time.Minute

// ReportAddresses calls add for each engine that commands or moves cannot reach because of its addresses. The finding
// is only a notice until it makes a command fail, because a fleet that only serves lookups needs no route to its
// engines. nodeID is this replica, and now is cluster time.
//
// It returns the engines whose command addresses are fine. If their commands fail, the cause lies elsewhere.
func ReportAddresses(reg *registry.Registry, engines []registry.InstanceInfo, nodeID string, now time.Time,
	add func(problem.Finding)) (others []registry.InstanceInfo) {
	r := addressReport{
		book:         addresses.Read(reg),
		nodeID:       nodeID,
		unreached:    lastUnreached(reg, now),
		failedMoves:  lastFailedMoves(reg, now),
		refusedSince: oldestRefusal(),
	}
	for _, engine := range engines {
		command := worstOf(engine, r.commandFinding)
		move := worstOf(engine, r.moveFinding)
		isShared := command.Code == problem.AddressShared.Code || command.Code == problem.NoIPv4Address.Code
		if isShared && !move.Urgent {
			// If the command address is shared, the P2P address usually is too. One notice is enough.
			move = problem.Finding{}
		}
		for _, f := range []problem.Finding{command, move} {
			if f.Code != "" {
				add(f.Of(problem.Engine, engine.Instance))
			}
		}
		if command.Code == "" {
			others = append(others, engine)
		}
	}
	return others
}

// ReportRefusals calls add for each address conflict for which this replica has recently refused a command. Unlike
// those of ReportAddresses, its findings name no replica, so that the leader can share them.
func ReportRefusals(reg *registry.Registry, now time.Time, add func(problem.Finding)) {
	since := oldestRefusal()
	refused := map[string]bool{}
	for claim := range reg.Claims() {
		if max(claim.CommandRefused, claim.MoveRefused) > since {
			refused[claim.Instance] = true
		}
	}
	if len(refused) == 0 {
		return
	}
	engines := slices.DeleteFunc(reg.Instances(), func(e registry.InstanceInfo) bool { return !refused[e.Instance] })
	ReportAddresses(reg, engines, "", now, func(f problem.Finding) {
		isConflict := f.Code != problem.AddressUnreachable.Code && f.Code != problem.PeerPortClosed.Code
		if f.Urgent && isConflict {
			add(f)
		}
	})
}

// oldestRefusal returns the time of the oldest refused command that is still reported. Refusals are recorded with this
// replica's clock, not in cluster time.
func oldestRefusal() registry.Micros {
	return registry.Micros(time.Now().Add(-affectedTime).UnixMicro())
}

// addressReport holds the inputs of ReportAddresses. Its methods return the zero Finding if there is nothing to report.
type addressReport struct {
	book         *addresses.Book
	nodeID       string
	unreached    map[registry.WorkerRef]registry.Micros // see lastUnreached
	failedMoves  map[string]registry.Micros             // see lastFailedMoves
	refusedSince registry.Micros                        // see oldestRefusal
}

// commandFinding checks the address at which a worker receives commands.
func (r addressReport) commandFinding(w registry.WorkerInfo) problem.Finding {
	claim := r.book.Claim(w.WorkerRef)
	if conflict := r.book.CommandConflict(w.WorkerRef); conflict != nil {
		return r.conflictFinding(conflict, claim.CommandRefused)
	}
	hasStoppedHeartbeats := w.Beats && w.Liveness != registry.Alive
	if claim.Unreachable == "" || hasStoppedHeartbeats {
		return problem.Finding{}
	}
	f := problem.AddressUnreachable.Newf("its address %s cannot be reached: %s", w.Address(), claim.Unreachable)
	if addresses.IsFallback(w.IP) {
		f = f.WithAdvice(addresses.FallbackAdvice)
	}
	hasFailedSinceRegistering := r.unreached[w.WorkerRef] >= w.Registered
	return f.NoticeIf(!hasFailedSinceRegistering).On(r.nodeID)
}

// moveFinding checks the P2P address at which a worker receives moved chunks.
func (r addressReport) moveFinding(w registry.WorkerInfo) problem.Finding {
	claim := r.book.Claim(w.WorkerRef)
	if conflict := r.book.PeerConflict(w.WorkerRef); conflict != nil {
		return r.conflictFinding(conflict, claim.MoveRefused)
	}
	if claim.PeerUnreachable == "" {
		return problem.Finding{}
	}
	f := problem.PeerPortClosed.Newf("its P2P address %s cannot be reached: %s",
		claim.PeerInitURL, claim.PeerUnreachable)
	hasFailedSinceRegistering := r.failedMoves[w.Instance] >= w.Registered
	return f.NoticeIf(!hasFailedSinceRegistering).On(r.nodeID)
}

// conflictFinding returns the finding for an address conflict. refused is the time at which the conflict last caused a
// command to be refused.
func (r addressReport) conflictFinding(c *addresses.Conflict, refused registry.Micros) problem.Finding {
	switch {
	case refused > r.refusedSince:
		// The finding names this replica, because the others do not learn of the health checks that it refuses.
		return c.On(r.nodeID)
	case c.Replaced: // The old process of an ordinary restart is not worth a notice.
		return problem.Finding{}
	}
	return c.NoticeIf(true)
}

// worstOf returns the first problem among the findings of an engine's workers, or else the first notice.
func worstOf(engine registry.InstanceInfo, find func(registry.WorkerInfo) problem.Finding) (worst problem.Finding) {
	for _, w := range engine.Workers {
		f := find(w)
		isMoreUrgent := f.Urgent && !worst.Urgent
		if worst.Code == "" || isMoreUrgent {
			worst = f
		}
	}
	return worst
}

// lastUnreached finds the commands that could not reach a worker within the last affectedTime. It returns the creation
// time of the newest one for each worker.
func lastUnreached(reg *registry.Registry, now time.Time) map[registry.WorkerRef]registry.Micros {
	last := map[registry.WorkerRef]registry.Micros{}
	for command := range reg.FinishedSince(registry.Micros(now.Add(-affectedTime).UnixMicro())) {
		if !slices.Contains([]string{"unreachable", "partial"}, command.Cause) {
			continue
		}
		for _, w := range command.Workers {
			if w.State == registry.EventFailed {
				last[w.WorkerRef] = max(last[w.WorkerRef], command.Created)
			}
		}
	}
	return last
}

// lastFailedMoves finds the moves that failed within the last affectedTime. It returns the creation time of the newest
// one for each destination engine.
func lastFailedMoves(reg *registry.Registry, now time.Time) map[string]registry.Micros {
	last := map[string]registry.Micros{}
	for command := range reg.FinishedSince(registry.Micros(now.Add(-affectedTime).UnixMicro())) {
		if command.Kind == registry.CommandMove && command.State == registry.EventFailed {
			last[command.Dest.Instance] = max(last[command.Dest.Instance], command.Created)
		}
	}
	return last
}
