package registry

import "strings"

// This file keeps frequent commands, such as a router's pins, from displacing everything else in the history of
// operations. From Level13 on, it uses two terms:
//
//   - A routine operation is superseded once a later one has the same routineResult. If superseded records take up more
//     than half of a full history, they are the first to be displaced.
//   - A displaced record is retired: a small copy is kept for a while, so that a retry of its command gets the original
//     response and is not executed again.

const (
	// retryWindow is how long after its end an operation can be retried, however many others follow. The Python client
	// retries for up to 120 s, and a replica for up to 100 s.
	retryWindow = 150 * second
	// retiredPerEvent limits the retired records to a multiple of Options.MaxEvents. By default, that covers the window
	// at 2,000 operations per second.
	retiredPerEvent = 30
	// maxRetiredDetail limits the text of a retired failure, which may quote every worker.
	maxRetiredDetail = 256
)

// IsRoutine reports whether a router may send commands of this kind at every request.
func (k CommandKind) IsRoutine() bool {
	return k == CommandPin || k == CommandUnpin || k == CommandPrefetch
}

// routineResult is what a routine operation shows about the health of its engine or MP server. The history keeps the
// latest record of each result, so that an old timeout does not appear to be the member's most recent response.
type routineResult struct {
	member, cause string
	kind          CommandKind
	state         EventState
}

func routineResultOf(e *EventEntry) routineResult {
	return routineResult{member: e.Source.Instance, cause: e.Cause, kind: e.Kind, state: e.State}
}

// supersede makes a routine operation that has just finished the latest with its result.
func (l *eventLog) supersede(e *EventEntry) {
	result := routineResultOf(e)
	if previous := l.latestRoutine[result]; previous != nil {
		l.superseded = append(l.superseded, previous)
	}
	l.latestRoutine[result] = e
}

// retire keeps the outcome of an operation that leaves a full history while its client may still retry it. To stay
// small, the copy omits the parts whose size depends on the number of workers.
func (l *eventLog) retire(e *EventEntry, now Micros, opts Options) {
	if e.Kind == CommandEvict || now-e.Finished > retryWindow {
		return
	}
	retired := e.Event
	retired.Workers = nil
	retired.Warnings = nil
	retired.Confirm = nil
	if retired.Confirmed == MoveAwaited {
		retired.Confirmed = ""
	}
	if retired.State != EventDone && len(retired.Detail) > maxRetiredDetail {
		retired.Detail = strings.ToValidUTF8(retired.Detail[:maxRetiredDetail], "") + "..."
	}
	l.addRetired(&retired)
	if len(l.retired) > retiredPerEvent*opts.MaxEvents {
		l.dropOldestRetired()
	}
}

func (l *eventLog) addRetired(e *Event) {
	if l.retiredByID == nil {
		l.retiredByID = map[string]*Event{}
	}
	l.retiredByID[e.ID] = e
	l.retired = append(l.retired, e)
}

// expireRetired deletes the retired records that are past the retry window, in the order in which they were retired.
func (l *eventLog) expireRetired(now Micros) {
	for len(l.retired) > 0 && now-l.retired[0].Finished > retryWindow {
		l.dropOldestRetired()
	}
	if len(l.retired) == 0 { // The stream has ended, and a map never shrinks.
		l.retired = nil
		l.retiredByID = nil
	}
}

func (l *eventLog) dropOldestRetired() {
	delete(l.retiredByID, l.retired[0].ID)
	l.retired[0] = nil
	l.retired = l.retired[1:]
}
