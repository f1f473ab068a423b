package executor

import (
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// maxEventLag is how long the events of a command may still arrive after it has stopped waiting for them.
const maxEventLag = 30 * time.Second

// lateEvictions ends the warning of a command that has stopped waiting for its evictions.
const lateEvictions = ", or their evictions have not been reported yet"

func mentionsLateEvictions(warning string) bool { return strings.HasSuffix(warning, lateEvictions) }

// backlog describes the recent commands of an engine that may have removed chunks. A late eviction from one of them
// would count toward a newer mark, and end it early.
type backlog struct {
	commands  int // those that have ended within maxEventLag
	uncertain int // those of them whose outcome is unknown

	// isLate means that one of them stopped waiting for its evictions. The evictions of all of them may then
	// still be on their way.
	isLate bool
}

// readBacklog returns the backlog of the command's source.
func (op *operation) readBacklog() (b backlog) {
	since := registry.Micros(op.executor.opts.Now().Add(-maxEventLag).UnixMicro())
	for earlier := range op.registry().FinishedSince(since) {
		isPin := earlier.Kind == registry.CommandPin || earlier.Kind == registry.CommandUnpin
		if earlier.Source.Instance != op.command.Source.Instance || isPin || earlier.State == registry.EventFailed {
			continue
		}
		b.commands++
		if earlier.State != registry.EventDone {
			b.uncertain++
		}
		b.isLate = b.isLate || slices.ContainsFunc(earlier.Warnings, mentionsLateEvictions)
	}
	return b
}

// evictions returns how many evictions of one chunk the index may lack.
func (b backlog) evictions() int {
	if b.isLate {
		return b.commands
	}
	return b.uncertain
}

// isIndexCurrent reports whether a chunk's absence from the index shows that a stream of the source lacks it.
func (op *operation) isIndexCurrent(stream registry.StreamRef) bool {
	return !op.current(stream.WorkerRef, stream.Location).Lossy && !op.hasLateEvictions && !op.readBacklog().isLate
}
