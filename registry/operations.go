package registry

import "github.com/kvctrl/kvctrl/internal/encoding/codec"

// CommandKind names an operator's command.
type CommandKind string

// The commands that are recorded as operations. A health check changes nothing, so it is not recorded.
const (
	CommandClear      CommandKind = "clear"
	CommandPin        CommandKind = "pin"
	CommandCompress   CommandKind = "compress"
	CommandDecompress CommandKind = "decompress"
	CommandMove       CommandKind = "move"
	CommandUnpin      CommandKind = "unpin"

	// Commands to MP servers. Their counts are keys or chunks, not tokens.
	CommandDelete   CommandKind = "delete"
	CommandPrefetch CommandKind = "prefetch"
	CommandEvict    CommandKind = "evict"
	CommandDrain    CommandKind = "drain" // drain and warm count bytes
	CommandWarm     CommandKind = "warm"
	CommandPurge    CommandKind = "purge"
)

// CommandKinds lists all kinds. A kind's index is its encoding in log entries, so the list is append-only. Check the
// format level before proposing an entry with a newer kind.
var CommandKinds = []CommandKind{
	CommandClear, CommandPin, CommandCompress, CommandDecompress, CommandMove,
	CommandDelete, CommandPrefetch, CommandEvict, // since Level2
	CommandDrain, CommandWarm, // since Level3
	CommandPurge, // since Level5
	CommandUnpin, // since Level10
}

// EventState is the state of an operation. EventPending and EventRunning are open states, and all others are final.
type EventState string

const (
	EventPending     EventState = "pending"     // in the log, nothing sent yet
	EventRunning     EventState = "running"     // may have been sent to its workers
	EventDone        EventState = "done"        // every worker succeeded
	EventPartial     EventState = "partial"     // some workers succeeded
	EventFailed      EventState = "failed"      // no worker succeeded
	EventTimedOut    EventState = "timed_out"   // a worker did not respond in time
	EventInterrupted EventState = "interrupted" // the leader was lost before the operation finished
)

// EventStates lists all states. A state's index is its encoding in log entries, so the list is append-only.
var EventStates = []EventState{
	EventPending, EventRunning, EventDone, EventPartial, EventFailed, EventTimedOut, EventInterrupted,
}

// Final reports whether the state can no longer change.
func (s EventState) Final() bool { return s != EventPending && s != EventRunning }

// Target is the source or destination of a command: an instance and one of its storage locations.
type Target struct {
	Instance string `json:"instance_id"`
	Location string `json:"location"`
}

func targetFields(f *codec.Fields, t *Target) {
	f.Name("instance", &t.Instance)
	f.Name("location", &t.Location)
}

// EventCreate is the log entry that creates an operation. Nothing has been sent at that point.
type EventCreate struct {
	ID     string
	Kind   CommandKind
	Source Target
	Dest   Target // set only for a move
	// Fingerprint is a hash of the whole command, including its tokens, which are not stored. It shows whether a second
	// request with the same ID is the same command.
	Fingerprint [16]byte
	Tokens      int64 // number of tokens in the command
	Term        uint64
	At          Micros
	// Options must be zero below Level11.
	Options CommandOptions
}

// Fields encodes or decodes the entry.
func (e *EventCreate) Fields(f *codec.Fields) {
	f.Name("event id", &e.ID)
	codec.Enum(f, "command kind", CommandKinds, &e.Kind)
	targetFields(f, &e.Source)
	targetFields(f, &e.Dest)
	f.Array16(&e.Fingerprint)
	f.Int(&e.Tokens)
	f.Uint(&e.Term)
	codec.Ints(f, &e.At)
	if f.Version >= 2 {
		e.Options.fields(f)
	}
}

// EventCreateResult is the result of an EventCreate. Event is the operation with the requested ID. Existing is true if
// that operation already existed, and Conflict is true if it belongs to a different command. Rejected is the reason why
// no operation was created, or "".
type EventCreateResult struct {
	Event    Event
	Existing bool
	Conflict bool
	Rejected string
}

// EventRun is the log entry that marks an operation as running. It is valid only in the term that created the
// operation.
type EventRun struct {
	ID      string
	Term    uint64
	Workers []WorkerRef
	At      Micros
}

// Fields encodes or decodes the entry.
func (e *EventRun) Fields(f *codec.Fields) {
	f.Name("event id", &e.ID)
	f.Uint(&e.Term)
	codec.List(f, "workers", 2, &e.Workers, func(w *WorkerRef) { refFields(f, w) })
	codec.Ints(f, &e.At)
}

// EventFinish is the log entry that records an operation's outcome.
type EventFinish struct {
	ID        string
	Term      uint64
	State     EventState
	NumTokens int64 // the count that all ranks reported, if State is EventDone
	// Cause is the executor's code for why the operation did not succeed. It is stored so that a request that repeats
	// the ID gets the same response. Detail explains the cause to users.
	Cause   string
	Detail  string
	Workers []WorkerOutcome
	// Confirm is what the destination of a move should report; nil when no report is
	// expected.
	Confirm *Confirmation
	At      Micros
}

// Fields encodes or decodes the entry. Encoding truncates long texts.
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

// Confirmation describes the cache events that confirm a move: the destination must report that it holds the last moved
// chunk.
type Confirmation struct {
	Key   Key     // key of the last moved chunk
	Ranks []int64 // the destination's ranks that must all hold the chunk at the destination location
}

// confirmFields encodes or decodes an optional Confirmation: the ranks, and the key if there are any ranks.
func confirmFields(f *codec.Fields, confirm **Confirmation) {
	var c Confirmation
	if *confirm != nil {
		c = **confirm
	}
	codec.List(f, "ranks", 1, &c.Ranks, func(rank *int64) { f.Int(rank) })
	if len(c.Ranks) == 0 {
		return
	}
	f.Fixed((*uint64)(&c.Key))
	if f.In != nil {
		*confirm = &Confirmation{c.Key, c.Ranks}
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

// Event is the record of an operation: an operator's command and its outcome. It is unrelated to cache events.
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
	Confirm     *Confirmation // the awaited confirmation, or nil; read-only

	// From Level8 on.
	Warnings  []string // read-only
	Remaining int64    // chunks that a clear or move has left on its source

	Options CommandOptions // from Level11 on
}

// fields encodes or decodes the record for a snapshot. Kinds and states are stored as strings, so that any value
// survives a round trip.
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
	if f.Version >= Level8 {
		codec.List(f, "warnings", 1, &e.Warnings, func(w *string) { f.Name("warning", w) })
		f.Int(&e.Remaining)
	}
	if f.Version >= Level11 {
		e.Options.fields(f)
	}
}
