package executor

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// Only the source of a move responds, so its errors include those of the destination. This file decodes them before the
// outcome is recorded, so that package fault can tell from the cause alone which engine has failed.

// failures are the decoded errors of the workers that have failed a command.
type failures []pluginwire.Failure

func failuresOf(f *registry.EventFinish) (all failures) {
	for _, w := range f.Workers {
		if w.State != registry.EventDone {
			all = append(all, pluginwire.FailureOf(w.Error))
		}
	}
	return all
}

func (all failures) has(f pluginwire.Failure) bool { return slices.Contains(all, f) }

// refineMoveCause replaces the cause of a move with a more precise one that has the same error code, if there is one.
func refineMoveCause(f *registry.EventFinish) {
	all := failuresOf(f)
	switch Cause(f.Cause) {
	case CauseNoRoom:
		if all.has(pluginwire.SourceNoRoom) {
			f.Cause = fault.SourceNoRoom
		}
	case CauseWorkerError, CausePartial, CauseTimeout:
		switch {
		case all.has(pluginwire.PeerSilent):
			f.Cause = fault.TransferStalled
		case all.has(pluginwire.OtherFailure), all.has(pluginwire.SourceNoRoom): // A rank of the source has failed.
		case all.has(pluginwire.Incompatible):
			f.Cause = fault.Incompatible
		case all.has(pluginwire.DestinationFailed), all.has(pluginwire.NoRoom):
			f.Cause = fault.DestinationError
		}
	}
}
