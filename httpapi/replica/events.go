package replica

import (
	"cmp"
	"net/http"
	"slices"
	"time"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// This file returns the outcomes of commands. They are in the replicated state, so any
// replica can answer, for all planes.

// EventRoutes are the routes that show commands.
func (s *Server) EventRoutes() []Route {
	return []Route{
		{Method: "GET", Path: "/events", Handle: s.events, Summary: "List commands and their outcomes, newest first",
			Params: append(slices.Clone(ReadParams), "kind", "status", "limit"),
			Answer: "Events", Errors: []int{422, 503}},
		{Method: "GET", Path: "/events/{id:.+}", Handle: s.event,
			Summary: "Get one command, with the outcome for each worker",
			Params:  ReadParams, Answer: "Event", Errors: []int{404, 422, 503}},
	}
}

var codeUnknownEvent = rest.Define("unknown_event",
	rest.KindOf{Status: 404, Advice: "finished commands are kept for one day, up to the latest 10000"})

// WorkerPart is the outcome of a command on one worker.
type WorkerPart struct {
	Instance  string              `json:"instance_id"`
	Worker    int64               `json:"worker_id"`
	Status    registry.EventState `json:"status"`
	NumTokens int64               `json:"num_tokens"`
	Error     string              `json:"error"`
}

// PartsOf returns the outcomes as they are in answers.
func PartsOf(outcomes []registry.WorkerOutcome) []WorkerPart {
	parts := make([]WorkerPart, len(outcomes))
	for i, o := range outcomes {
		parts[i] = WorkerPart{o.Instance, o.Worker, o.State, o.NumTokens, o.Error}
	}
	return parts
}

// FailedEvent adds a failed command that is in the log to the answer: its id, and its
// workers' outcomes.
type FailedEvent registry.Event

// MarshalJSON is part of json.Marshaler.
func (e FailedEvent) MarshalJSON() ([]byte, error) {
	return rest.PlainJSON(struct {
		EventID string       `json:"event_id,omitempty"`
		Status  string       `json:"status,omitempty"`
		Workers []WorkerPart `json:"workers,omitempty"`
	}{e.ID, string(e.State), PartsOf(e.Workers)})
}

// Commanded completes a mutation that is a command, and returns its event id: the one that the client gave, else the
// one that the replica chose which was asked first, else fresh. With it, the command can be sent again at any time,
// because the same id is never carried out twice.
func (s *Server) Commanded(m *Mutation, t Terms, given, fresh string) (id string) {
	if id = given; id == "" {
		id = cmp.Or(t.EventID, fresh)
		m.EventID = id
	}
	m.Repeats = true
	m.Open = func(code rest.Code, running bool, detail string) error {
		ev := FailedEvent{ID: id, State: registry.EventRunning}
		if !running {
			known, _ := s.Operation(id)
			ev.State = known.State
		}
		return &rest.Problem{Code: code, More: ev, Detail: detail}
	}
	return id
}

// Event is a command in an answer. Times are in microseconds since 1970; finished_us is
// 0 while the command is open. confirmed is omitted if there is nothing to confirm.
type Event struct {
	ID          string               `json:"event_id"`
	Kind        registry.CommandKind `json:"kind"`
	Status      registry.EventState  `json:"status"`
	Source      registry.Target      `json:"source"`
	Destination *registry.Target     `json:"destination,omitempty"`
	NumTokens   int64                `json:"num_tokens"`
	Confirmed   registry.Confirmed   `json:"confirmed,omitempty"`
	Detail      string               `json:"detail"`
	Created     registry.Micros      `json:"created_us"`
	Finished    registry.Micros      `json:"finished_us"`
	Workers     []WorkerPart         `json:"workers"`
}

func rowOf(e registry.Event) Event {
	row := Event{
		ID: e.ID, Kind: e.Kind, Status: e.State, Source: e.Source, NumTokens: e.NumTokens, Confirmed: e.Confirmed,
		Detail: e.Detail, Created: e.Created, Finished: e.Finished, Workers: PartsOf(e.Workers),
	}
	if e.Kind == registry.CommandMove {
		row.Destination = &e.Dest
	}
	return row
}

// eventStates lists all states of a command.
var eventStates = []registry.EventState{
	registry.EventPending, registry.EventRunning, registry.EventDone, registry.EventPartial,
	registry.EventFailed, registry.EventTimedOut, registry.EventInterrupted,
}

// texts converts a slice of string constants to plain strings.
func texts[T ~string](words []T) []string {
	out := make([]string, len(words))
	for i, w := range words {
		out[i] = string(w)
	}
	return out
}

const (
	defaultEvents = 100
	maxEvents     = 1000
)

func (s *Server) events(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	limit := q.Within("limit", defaultEvents, 1, maxEvents)
	filter := registry.EventFilter{
		Kind:  registry.CommandKind(q.Choice("kind", texts(registry.CommandKinds))),
		State: registry.EventState(q.Choice("status", texts(eventStates))),
	}
	if err := s.Fresh(w, r, q); err != nil {
		return err
	}
	rows := []Event{}
	for _, e := range s.operations(filter, int(limit)) {
		rows = append(rows, rowOf(e))
	}
	return s.WriteJSON(w, http.StatusOK, map[string][]Event{"events": rows})
}

// Operation returns an operation of any plane from this replica's own state.
func (s *Server) Operation(id string) (registry.Event, bool) {
	if source, ok := s.opts.State.(fsm.OperationSource); ok {
		return source.Operation(id)
	}
	return s.opts.State.Registry().Event(id)
}

// operations returns the newest operations of all planes that match a filter.
func (s *Server) operations(filter registry.EventFilter, limit int) []registry.Event {
	if source, ok := s.opts.State.(fsm.OperationSource); ok {
		return source.Operations(filter, limit)
	}
	return s.opts.State.Registry().Events(filter, limit)
}

// How long a request for an operation waits for this replica to catch up: to prove that there is no such
// operation, and to get the latest progress of a running job.
const (
	eventWait    = 2 * time.Second
	progressWait = 500 * time.Millisecond
)

// EventOf returns an operation. It reports an operation as unknown only after this replica has caught up,
// because the leader may have started it just now.
func (s *Server) EventOf(r *http.Request, id string) (e registry.Event, known bool, err error) {
	e, known = s.Operation(id)
	_, inRegistry := s.opts.State.Registry().Event(id)
	switch {
	case !known:
		if err := s.UpToDate(r, eventWait); err != nil {
			return e, false, err
		}
	case !e.State.Final() && !inRegistry:
		// A client that alternates between replicas must not see the progress of a job go backwards.
		// Without a leader, the job makes no progress, so the local state will do.
		_ = s.UpToDate(r, progressWait)
	default:
		return e, true, nil
	}
	e, known = s.Operation(id)
	return e, known, nil
}

func (s *Server) event(w http.ResponseWriter, r *http.Request) error {
	if err := s.Fresh(w, r, rest.QueryOf(r)); err != nil {
		return err
	}
	id := mux.Vars(r)["id"]
	e, known, err := s.EventOf(r, id)
	if err != nil {
		return err
	}
	if !known {
		return rest.Problemf(codeUnknownEvent, "no event %q", id)
	}
	var answer any = rowOf(e)
	if s.opts.Event != nil {
		answer = s.opts.Event(r.Context(), &e, rowOf(e))
	}
	return s.WriteJSON(w, http.StatusOK, answer)
}
