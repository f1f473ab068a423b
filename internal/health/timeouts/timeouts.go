// Package timeouts finds the engines and MP servers whose commands time out. It reads the replicated records of
// operations, so all replicas report the same, also after a change of leader.
//
// Callers: the status of both planes.
package timeouts

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// window is how long a timeout is reported if no further command is sent.
	window = 10 * time.Minute
	// minWait is the time below which a timeout says more about the client's deadline than about the member.
	minWait = time.Second
)

// Unanswered holds, for each member that has responded to no command since, the latest command that timed out.
type Unanswered map[string]registry.Event

// Find returns the recent timeouts of the given kinds of commands.
func Find(reg *registry.Registry, now time.Time, kinds ...registry.CommandKind) Unanswered {
	unanswered, decided := Unanswered{}, map[string]bool{}
	// The commands come newest first, so the first verdict on a member stands. timedOut is nil if it has responded.
	decide := func(member string, timedOut *registry.Event) {
		if !decided[member] && timedOut != nil {
			unanswered[member] = *timedOut
		}
		decided[member] = true
	}
	for command := range reg.FinishedSince(registry.Micros(now.Add(-window).UnixMicro())) {
		if !slices.Contains(kinds, command.Kind) {
			continue
		}
		source, dest := command.Source.Instance, command.Dest.Instance
		_, destHangs := unanswered[dest]
		switch {
		case hasDestinationTimedOut(command):
			decide(dest, command)
		case hasTimedOut(command):
			if !destHangs { // Otherwise the source was only waiting for it.
				decide(source, command)
			}
		case command.State == registry.EventDone && dest != "":
			decide(source, nil)
			decide(dest, nil)
		case hasWorker(command, registry.EventDone) || command.Cause == "worker_error":
			decide(source, nil)
		}
	}
	return unanswered
}

// hasDestinationTimedOut reports whether a move was not sent because its destination did not respond to a probe.
func hasDestinationTimedOut(command *registry.Event) bool {
	return command.Dest.Instance != "" && command.Cause == "unreachable" && len(command.Workers) == 0 &&
		duration(command) >= minWait
}

// hasTimedOut reports whether a command timed out while it waited for a response or a connection.
func hasTimedOut(command *registry.Event) bool {
	return hasWorker(command, registry.EventTimedOut) ||
		command.Cause == "unreachable" && hasWorker(command, registry.EventFailed) && duration(command) >= minWait
}

func hasWorker(command *registry.Event, state registry.EventState) bool {
	return slices.ContainsFunc(command.Workers, func(w registry.WorkerOutcome) bool { return w.State == state })
}

func duration(command *registry.Event) time.Duration {
	return time.Duration(command.Finished-command.Created) * time.Microsecond
}

// Finding returns the finding for a member, without a subject. A command from before the member's latest registration
// does not count, because it may have gone to another process.
func (u Unanswered) Finding(t *problem.Type, member string, registered registry.Micros) (_ problem.Finding, ok bool) {
	command, ok := u[member]
	if !ok || command.Created < registered {
		return problem.Finding{}, false
	}
	finding := t.Newf("its latest command (%s) timed out", command.Kind)
	if dest := command.Dest.Instance; hasDestinationTimedOut(&command) {
		finding = t.Newf("its latest command (%s from %q) timed out", command.Kind, command.Source.Instance)
	} else if dest != "" && dest != member {
		finding = t.Newf("its latest command (%s to %q) timed out", command.Kind, dest).WithAdvice(
			"either engine may be the cause, so check both with kvctrld health, and restart one that hangs")
	}
	return finding.NoticeIf(duration(&command) < minWait), true
}
