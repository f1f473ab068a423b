package executor

import (
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/addresses"
	"github.com/kvctrl/kvctrl/registry"
)

// checkAddresses returns a *PlanError if a message for one of the source workers could reach another worker, or if a
// transfer might not arrive at the destination worker with the same index. dest is nil unless the command is a move.
// The refusal is recorded in the registry's hints, so that the status reports the address as a problem.
func checkAddresses(r *registry.Registry, source, dest []registry.WorkerInfo) error {
	book := addresses.ReadFor(r, append(slices.Clip(source), dest...))
	now := registry.Micros(time.Now().UnixMicro())
	for _, w := range source {
		if conflict := book.CommandConflict(w.WorkerRef); conflict != nil {
			r.UpdateAddressHints(w.WorkerRef, func(h *registry.AddressHints) { h.CommandRefused = now })
			return refuseAddress("nothing was sent to", w, conflict)
		}
	}
	for i, w := range dest {
		switch {
		case w.Instance != source[i].Instance:
		case w.HasSupportedPlugin(): // It copies the chunks without a transfer.
			continue
		default:
			return planErrorf("same_place", "instance %q cannot move a prompt between its own locations without %s, "+
				"because it would connect to itself and hang", w.Instance, pluginName)
		}
		if conflict := book.MoveConflict(source[i].WorkerRef, w.WorkerRef); conflict != nil {
			r.UpdateAddressHints(w.WorkerRef, func(h *registry.AddressHints) { h.MoveRefused = now })
			return refuseAddress("nothing was moved to", w, conflict)
		}
	}
	return nil
}

func refuseAddress(outcome string, w registry.WorkerInfo, conflict *addresses.Conflict) error {
	return planErrorf(conflict.Code, "%s worker %q/%d, because %s; %s", outcome, w.Instance, w.Worker,
		conflict.Detail, strings.ReplaceAll(conflict.Advice, "NAME", w.Instance))
}

// ownsAddress reports whether a response from a worker's command address is known to come from that worker.
func ownsAddress(r *registry.Registry, w registry.WorkerInfo) bool {
	return addresses.ReadFor(r, []registry.WorkerInfo{w}).CommandConflict(w.WorkerRef) == nil
}
