package registry

import "github.com/kvctrl/kvctrl/internal/encoding/codec"

// CommandKind names an operator's command.
type CommandKind string

// The commands that become events. Health is answered without the log: it
// changes nothing.
const (
	CommandClear      CommandKind = "clear"
	CommandPin        CommandKind = "pin"
	CommandCompress   CommandKind = "compress"
	CommandDecompress CommandKind = "decompress"
	CommandMove       CommandKind = "move"

	// To MP servers. Their counts are keys or chunks, not tokens.
	CommandDelete   CommandKind = "delete"
	CommandPrefetch CommandKind = "prefetch"
	CommandEvict    CommandKind = "evict"
	CommandDrain    CommandKind = "drain" // these two count bytes
	CommandWarm     CommandKind = "warm"
)

// CommandKinds are all of them, in the order of their numbers in entries: only append to it.
// Whoever proposes a new one asks for the format level first.
var CommandKinds = []CommandKind{
	CommandClear, CommandPin, CommandCompress, CommandDecompress, CommandMove,
	CommandDelete, CommandPrefetch, CommandEvict, // since Level2
	CommandDrain, CommandWarm, // since Level3
}

// EventState is the state of an event. Pending and Running are open, the others are
// final.
type EventState string

const (
	EventPending     EventState = "pending"     // in the log, nothing sent yet
	EventRunning     EventState = "running"     // may have been sent to its workers
	EventDone        EventState = "done"        // every worker did it
	EventPartial     EventState = "partial"     // some workers did it
	EventFailed      EventState = "failed"      // no worker did it
	EventTimedOut    EventState = "timed_out"   // a worker did not answer in time
	EventInterrupted EventState = "interrupted" // its leader was lost before the end
)

// EventStates are all of them, in the order of their numbers in entries, like CommandKinds.
var EventStates = []EventState{
	EventPending, EventRunning, EventDone, EventPartial, EventFailed, EventTimedOut, EventInterrupted,
}

// Final reports whether the state can no longer change.
func (s EventState) Final() bool { return s != EventPending && s != EventRunning }

// Target is a place that a command names.
type Target struct {
	Instance string `json:"instance_id"`
	Location string `json:"location"`
}

func targetFields(f *codec.Fields, t *Target) {
	f.Name("instance", &t.Instance)
	f.Name("location", &t.Location)
}

// EventCreate opens an event: the command is in the log, nothing has been sent.
type EventCreate struct {
	ID     string
	Kind   CommandKind
	Source Target
	Dest   Target // of a move
	// Fingerprint tells whether a second request with the same id is the same
	// command (tokens and all); the command's tokens are not kept.
	Fingerprint [16]byte
	Tokens      int64 // how many tokens the command names
	Term        uint64
	At          Micros
}

// Fields goes through the fields of an entry.
func (e *EventCreate) Fields(f *codec.Fields) {
	f.Name("event id", &e.ID)
	codec.Enum(f, "command kind", CommandKinds, &e.Kind)
	targetFields(f, &e.Source)
	targetFields(f, &e.Dest)
	f.Array16(&e.Fingerprint)
	f.Int(&e.Tokens)
	f.Uint(&e.Term)
	codec.Ints(f, &e.At)
}

// EventCreateResult carries the event of that id. Existing is set when it was
// there before; Conflict when that one was a different command. Refused says why
// nothing was opened, and is empty otherwise.
type EventCreateResult struct {
	Event    Event
	Existing bool
	Conflict bool
	Refused  string
}

// EventRun marks an event as about to be sent. Only the term that created it may
// run it.
type EventRun struct {
	ID      string
	Term    uint64
	Workers []WorkerRef
	At      Micros
}

// Fields goes through the fields of an entry.
func (e *EventRun) Fields(f *codec.Fields) {
	f.Name("event id", &e.ID)
	f.Uint(&e.Term)
	codec.List(f, "workers", 2, &e.Workers, func(w *WorkerRef) { refFields(f, w) })
	codec.Ints(f, &e.At)
}

// EventFinish closes an event.
type EventFinish struct {
	ID        string
	Term      uint64
	State     EventState
	NumTokens int64 // the ranks' common answer, when State is done
	// Cause is the executor's code for why the event is not done. A request that repeats
	// the event id gets the same answer because of it. Detail explains the cause to
	// users.
	Cause   string
	Detail  string
	Workers []WorkerOutcome
	// Confirm is what the destination of a move should report; nil when no report is
	// expected.
	Confirm *Confirmation
	At      Micros
}

// Fields goes through the fields of an entry. It cuts long texts.
func (e *EventFinish) Fields(f *codec.Fields) {
	f.Name("event id", &e.ID)
	f.Uint(&e.Term)
	codec.Enum(f, "event state", EventStates, &e.State)
	f.Int(&e.NumTokens)
	f.Text("cause", &e.Cause)
	f.Text("detail", &e.Detail)
	codec.List(f, "workers", 5, &e.Workers, func(w *WorkerOutcome) {
		refFields(f, &w.WorkerRef)
		codec.Enum(f, "worker state", EventStates, &w.State)
		f.Int(&w.NumTokens)
		f.Text("worker error", &w.Error)
	})
	codec.Ints(f, &e.At)
	if f.Version >= 2 {
		confirmFields(f, &e.Confirm)
	}
}

// Confirmation says when a move has arrived: when the destination's own events, not the
// answers to the command, report that it holds the last chunk moved.
type Confirmation struct {
	Key   Key     // of that chunk
	Ranks []int64 // of the destination, all of which should hold it at the destination's location
}

// confirmFields has ranks, and the key if there are any: without them there is nothing to confirm.
func confirmFields(f *codec.Fields, of **Confirmation) {
	var c Confirmation
	if *of != nil {
		c = **of
	}
	if codec.List(f, "ranks", 1, &c.Ranks, func(rank *int64) { f.Int(rank) }); len(c.Ranks) == 0 {
		return
	}
	if f.Fixed((*uint64)(&c.Key)); f.In != nil {
		*of = &Confirmation{c.Key, c.Ranks}
	}
}

// Confirmed says whether the destination of a finished move has reported the moved
// chunks. It is empty when no report is expected.
type Confirmed string

const (
	MoveAwaited     Confirmed = "awaited"
	MoveConfirmed   Confirmed = "confirmed"
	MoveUnconfirmed Confirmed = "unconfirmed" // not within Options.ConfirmWithin; Detail explains it
)

// WorkerOutcome is the outcome of an event on one worker.
type WorkerOutcome struct {
	WorkerRef
	State     EventState // running until it is known
	NumTokens int64
	Error     string // the worker's own message, or why there is none
}

// Event is a command and its outcome.
type Event struct {
	ID          string
	Kind        CommandKind
	State       EventState
	Source      Target
	Dest        Target
	Fingerprint [16]byte
	Tokens      int64
	NumTokens   int64
	Cause       string // see EventFinish; "interrupted" when a leader was lost
	Detail      string
	Workers     []WorkerOutcome
	Term        uint64
	Created     Micros
	Finished    Micros // 0 while open
	Confirmed   Confirmed
	Confirm     *Confirmation // what is awaited; nil when nothing is. Read-only
}

// fields has words for kinds and states: everything that the registry held must come back.
func (e *Event) fields(f *codec.Fields) {
	f.Name("event id", &e.ID)
	f.Name("command kind", (*string)(&e.Kind))
	f.Name("event state", (*string)(&e.State))
	targetFields(f, &e.Source)
	targetFields(f, &e.Dest)
	f.Array16(&e.Fingerprint)
	f.Int(&e.Tokens, &e.NumTokens)
	f.Name("cause", &e.Cause)
	f.Name("detail", &e.Detail)
	codec.List(f, "outcomes", 5, &e.Workers, func(w *WorkerOutcome) {
		refFields(f, &w.WorkerRef)
		f.Name("worker state", (*string)(&w.State))
		f.Int(&w.NumTokens)
		f.Name("worker error", &w.Error)
	})
	f.Uint(&e.Term)
	codec.Ints(f, &e.Created, &e.Finished)
	f.Name("confirmed", (*string)(&e.Confirmed))
	confirmFields(f, &e.Confirm)
}
