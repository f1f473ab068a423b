// Package timeouts is the record of the engines and MP servers that are not responding. It is derived from the
// replicated operations, so all replicas agree on it, also after a change of leader.
package timeouts

import (
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// window is how long a timeout is reported if no further command is sent.
	window = 10 * time.Minute
	// MinWait is the time below which a timeout says more about the client's deadline than about the member.
	MinWait = time.Second
	// maxReportDelay is how long before the end of a move its destination may have sent the confirming cache events.
	maxReportDelay = registry.Micros(10 * time.Second / time.Microsecond)
	// NoRequest is the error text of a worker to which a command sent nothing. Its state says nothing about its health.
	NoRequest = "got no request"
)

// Unanswered holds, for each member that has responded to no command since, the latest command that timed out.
type Unanswered map[string]registry.Event

// FindEngines returns the recent timeouts of in-process engines. It ignores those of earlier processes, which would
// otherwise hide a current one.
func FindEngines(reg *registry.Registry, now time.Time) Unanswered {
	h := readHistory(reg, now, registry.CommandClear, registry.CommandPin, registry.CommandUnpin,
		registry.CommandCompress, registry.CommandDecompress, registry.CommandMove)
	return h.unanswered(func(instance string) (latest registry.Micros) {
		for _, w := range reg.Workers(instance) {
			latest = max(latest, w.Registered)
		}
		return latest
	})
}

// Find returns the recent timeouts of the given kinds of commands.
func Find(reg *registry.Registry, now time.Time, kinds ...registry.CommandKind) Unanswered {
	return readHistory(reg, now, kinds...).unanswered(func(string) registry.Micros { return 0 })
}

// history is what the recent commands say about the members' health.
type history struct {
	timeouts  []registry.Event           // newest first
	responded map[string]registry.Micros // the time of each member's latest response
	// delivered has, for each route, the time at which its latest confirmed move was created.
	delivered map[route]registry.Micros
}

// route is the source and the destination of a move.
type route struct{ source, dest string }

func readHistory(reg *registry.Registry, now time.Time, kinds ...registry.CommandKind) history {
	h := history{responded: map[string]registry.Micros{}, delivered: map[route]registry.Micros{}}
	for command := range reg.FinishedSince(registry.Micros(now.Add(-window).UnixMicro())) {
		if !slices.Contains(kinds, command.Kind) {
			continue
		}
		if hasDestinationTimedOut(command) || hasTimedOut(command) {
			h.timeouts = append(h.timeouts, *command)
		}
		source := command.Source.Instance
		dest := command.Dest.Instance
		if hasResponded(command) {
			h.responded[source] = max(h.responded[source], command.Finished)
		}
		hasTransferred := command.State == registry.EventDone && command.NumTokens > 0 && hasResponded(command)
		if hasTransferred && dest != "" && dest != source {
			// The destination has responded at some time during the move. Only a confirmed move that has left no chunks
			// behind shows that this was near its end, because any other may have been waiting since.
			at := command.Created
			if command.Confirmed == registry.MoveConfirmed && command.Remaining == 0 {
				at = max(at, command.Finished-maxReportDelay)
				h.delivered[route{source, dest}] = max(h.delivered[route{source, dest}], command.Created)
			}
			h.responded[dest] = max(h.responded[dest], at)
		}
	}
	return h
}

// unanswered blames a member for each timeout, unless it has responded or registered since.
func (h history) unanswered(registered func(member string) registry.Micros) Unanswered {
	unanswered := Unanswered{}
	blame := func(member string, command *registry.Event) {
		respondedAt, ok := h.responded[member]
		hasRespondedSince := ok && respondedAt >= command.Finished
		if hasRespondedSince || command.Created < registered(member) {
			return
		}

		// A source runs its moves in order, so a later one that was delivered shows that the member has recovered.
		if h.delivered[route{command.Source.Instance, member}] > command.Created {
			return
		}
		if other, ok := unanswered[member]; !ok || isBetterEvidence(command, &other) {
			unanswered[member] = *command
		}
	}

	// The timeouts are sorted newest first, so a destination that still hangs is blamed before its earlier moves are
	// examined.
	var timedOutMoves []registry.Event // to such a destination
	for _, command := range h.timeouts {
		switch _, destHangs := unanswered[command.Dest.Instance]; {
		case hasDestinationTimedOut(&command):
			blame(command.Dest.Instance, &command)
		case destHangs:
			timedOutMoves = append(timedOutMoves, command)
		default:
			blame(command.Source.Instance, &command)
		}
	}
	// The source of such a move was only waiting for its destination, unless that has responded since the move began.
	for _, move := range timedOutMoves {
		if h.responded[move.Dest.Instance] > move.Created {
			blame(move.Source.Instance, &move)
		}
	}
	return unanswered
}

// isBetterEvidence prefers a timeout that has lasted MinWait, and then the command that was created later, which is
// more likely to have gone to the member's current process.
func isBetterEvidence(a, b *registry.Event) bool {
	if isLong := hasWaited(a); isLong != hasWaited(b) {
		return isLong
	}
	return a.Created > b.Created
}

// HasStalledTransfer reports whether the source of a move has given up on a worker's current process since the given
// time.
func HasStalledTransfer(reg *registry.Registry, w registry.WorkerInfo, since time.Time) bool {
	for command := range reg.FinishedSince(registry.Micros(since.UnixMicro())) {
		isToProcess := command.Dest.Instance == w.Instance && command.Created >= w.Registered
		if isToProcess && command.Cause == fault.TransferStalled {
			return true
		}
	}
	return false
}

// hasDestinationTimedOut reports whether the destination of a move did not respond to its check, or to the source. A
// port that refuses connections is no timeout, however long the move has waited for its turn.
func hasDestinationTimedOut(command *registry.Event) bool {
	return command.Cause == fault.DestinationSilent || command.Cause == fault.TransferStalled && hasWaited(command)
}

// hasTimedOut reports whether a command timed out while it waited for a response or a connection.
func hasTimedOut(command *registry.Event) bool {
	hasAwaitedConnection := command.Cause == "unreachable" && slices.ContainsFunc(command.Workers, mayHaveWaited) &&
		hasWaited(command)
	return hasWorker(command, registry.EventTimedOut) || hasAwaitedConnection
}

// mayHaveWaited reports whether a request has failed, and not because the worker's port is closed.
func mayHaveWaited(w registry.WorkerOutcome) bool {
	isRefused := strings.Contains(w.Error, syscall.ECONNREFUSED.Error())
	return w.State == registry.EventFailed && w.Error != NoRequest && !isRefused
}

// hasResponded reports whether a command's source has responded, if only with an error.
func hasResponded(command *registry.Event) bool {
	return !hasTimedOut(command) && (hasWorker(command, registry.EventDone) || fault.Code(command) == "worker_error")
}

// hasWorker reports whether the request to one of a command's workers has ended in the given state.
func hasWorker(command *registry.Event, state registry.EventState) bool {
	return slices.ContainsFunc(command.Workers, func(w registry.WorkerOutcome) bool {
		return w.State == state && w.Error != NoRequest
	})
}

// hasWaited reports whether a command has waited for MinWait. A move that fails quickly because earlier ones have found
// its destination silent counts with that whole silence.
func hasWaited(command *registry.Event) bool {
	took := time.Duration(command.Finished-command.Created) * time.Microsecond
	return took >= MinWait || command.Cause == fault.DestinationSilent
}

// of returns a member's timeout. A command from before its latest registration does not count, because it may have
// gone to another process.
func (u Unanswered) of(member string, registered registry.Micros) (_ *registry.Event, ok bool) {
	command, ok := u[member]
	return &command, ok && command.Created >= registered
}

// IsHung reports whether a member's finding is urgent.
func (u Unanswered) IsHung(member string, registered registry.Micros) bool {
	command, ok := u.of(member, registered)
	return ok && hasWaited(command)
}

// Finding returns the finding for a member, without a subject.
func (u Unanswered) Finding(t *problem.Type, member string, registered registry.Micros) (_ problem.Finding, ok bool) {
	command, ok := u.of(member, registered)
	if !ok {
		return problem.Finding{}, false
	}
	finding := t.Newf("its latest command (%s) timed out", command.Kind)
	if dest := command.Dest.Instance; hasDestinationTimedOut(command) {
		finding = t.Newf("its latest command (%s from %q) timed out", command.Kind, command.Source.Instance)
	} else if dest != "" && dest != member {
		finding = t.Newf("its latest command (%s to %q) timed out", command.Kind, dest).WithAdvice(
			"either engine may be the cause, so check both with kvctrld health, and restart one that hangs")
	}
	return finding.NoticeIf(!u.IsHung(member, registered)), true
}
