package replica

import (
	"cmp"
	"math"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// EventRoutes returns the routes that list and get operations. Operations are replicated, so any replica serves
// them, for both planes.
func (s *Server) EventRoutes() []Route {
	return []Route{
		{Method: "GET", Path: "/events", Handle: s.handleListOperations,
			Summary:  "List operations and their outcomes, newest first",
			Params:   append(slices.Clone(ReadParams), "kind", "status", "evictions", "offset:operations", "limit"),
			Response: "Events", Errors: []int{422, 503}},
		{Method: "GET", Path: "/events/{id:.+}", Handle: s.handleGetOperation,
			Summary: "Get one operation, with the outcome for each worker",
			Params:  ReadParams, Response: "Event", Errors: []int{404, 422, 503}},
	}
}

var codeUnknownEvent = rest.Define("unknown_event",
	rest.ErrorClass{Status: 404, Advice: "finished commands are kept for one day, up to the latest 10000"})

// WorkerPart is the JSON form of an operation's outcome on one worker.
type WorkerPart struct {
	Instance  string              `json:"instance_id"`
	Worker    int64               `json:"worker_id"`
	Status    registry.EventState `json:"status"`
	NumTokens int64               `json:"num_tokens"`
	Error     string              `json:"error"`
}

// PartsOf converts per-worker outcomes to their JSON form.
func PartsOf(outcomes []registry.WorkerOutcome) []WorkerPart {
	parts := make([]WorkerPart, len(outcomes))
	for i, o := range outcomes {
		parts[i] = WorkerPart{
			Instance:  o.Instance,
			Worker:    o.Worker,
			Status:    o.State,
			NumTokens: o.NumTokens,
			Error:     o.Error,
		}
	}
	return parts
}

// FailedEvent is a value for rest.Problem.More that adds an operation's ID, status and per-worker outcomes to an
// error response.
type FailedEvent registry.Event

// MarshalJSON is part of json.Marshaler.
func (e FailedEvent) MarshalJSON() ([]byte, error) {
	return rest.PlainJSON(struct {
		EventID  string       `json:"event_id,omitempty"`
		Status   string       `json:"status,omitempty"`
		Workers  []WorkerPart `json:"workers,omitempty"`
		Warnings []string     `json:"warnings,omitempty"`
	}{EventID: e.ID, Status: string(e.State), Workers: PartsOf(e.Workers), Warnings: e.Warnings})
}

// AssignOperationID makes m an idempotent operation and returns its ID. The ID is clientID if the client sent one,
// otherwise the ID that the forwarding replica assigned, and otherwise newID. An operation ID is executed at most
// once, so m can always be retried. Errors for an unknown outcome include the ID.
func (s *Server) AssignOperationID(m *Mutation, opts RequestOptions, clientID, newID string) (id string) {
	id = cmp.Or(clientID, opts.EventID, newID)
	if clientID == "" {
		m.EventID = id
	} else {
		_, m.replayed = s.Operation(id)
		m.ReplayWarning = ReplayWarning(id)
	}
	m.operationID = id
	m.Repeats = true
	m.Open = func(code rest.Code, running bool, detail string) error {
		operation := FailedEvent{ID: id, State: registry.EventRunning}
		if !running {
			recorded, _ := s.Operation(id)
			operation.State = recorded.State
		}
		return &rest.Problem{Code: code, More: operation, Detail: detail}
	}
	return id
}

// Event is the JSON form of an operation. Times are in Unix microseconds, and Finished is 0 until the operation ends.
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
	Remaining   int64                `json:"remaining_chunks,omitempty"`
	Warnings    []string             `json:"warnings,omitempty"`

	// The options of a pin, a move and an unpin. They are absent from the records of format levels below 11.
	TTL  *float64 `json:"ttl_seconds,omitempty"` // 0 if the pin does not expire
	Copy *bool    `json:"copy,omitempty"`
	All  bool     `json:"all,omitempty"`

	PromptTokens int64 `json:"prompt_tokens,omitempty"` // only for the clear of a prompt
}

// DetailOf returns an operation's detail for users. It rewords that of an interrupted command, which cannot change in
// the replicated state, and leaves the advice to the error code.
func DetailOf(e registry.Event) string {
	if strings.HasSuffix(e.Detail, "may have done it: look before you send it again") {
		return "the leader was lost while the command ran, so it may or may not have taken effect"
	}
	return strings.TrimSuffix(e.Detail, "; send the command again")
}

// toEvent converts an operation's replicated record to its JSON form.
func toEvent(e registry.Event) Event {
	row := Event{
		ID: e.ID, Kind: e.Kind, Status: e.State, Source: e.Source, NumTokens: e.NumTokens, Confirmed: e.Confirmed,
		Detail: DetailOf(e), Created: e.Created, Finished: e.Finished, Workers: PartsOf(e.Workers),
		Remaining: e.Remaining, Warnings: e.Warnings, All: e.Options.All,
	}
	if e.Kind == registry.CommandMove {
		row.Destination = &e.Dest
	}
	switch {
	case e.Kind == registry.CommandClear:
		row.PromptTokens = e.Tokens
	case !e.Options.Recorded:
	case e.Kind == registry.CommandMove:
		row.Copy = &e.Options.Copy
	case e.Kind == registry.CommandPin:
		row.TTL = new(float64(e.Options.TTL) / 1e6)
	}
	return row
}

// eventStates lists the valid values of the status filter of GET /events.
var eventStates = []registry.EventState{
	registry.EventPending, registry.EventRunning, registry.EventDone, registry.EventPartial,
	registry.EventFailed, registry.EventTimedOut, registry.EventInterrupted,
}

// toStrings converts a slice of string constants to plain strings.
func toStrings[T ~string](words []T) []string {
	out := make([]string, len(words))
	for i, w := range words {
		out[i] = string(w)
	}
	return out
}

// The default and the maximum of the limit parameter of GET /events.
const (
	defaultListLimit = 100
	maxListLimit     = 1000
)

// handleListOperations handles GET /events.
func (s *Server) handleListOperations(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	limit := int(q.Within("limit", defaultListLimit, 1, maxListLimit))
	offset := int(q.Within("offset", 0, 0, math.MaxInt32))
	filter := registry.EventFilter{
		Kind:  registry.CommandKind(q.Choice("kind", toStrings(registry.CommandKinds))),
		State: registry.EventState(q.Choice("status", toStrings(eventStates))),
	}
	summarize := q.Choice("evictions", []string{evictionsList, evictionsSummary}) == evictionsSummary
	if err := s.WaitForConsistency(w, r, q); err != nil {
		return err
	}
	response := struct {
		Events    []Event                   `json:"events"`
		More      bool                      `json:"more,omitempty"`
		Evictions *registry.EvictionSummary `json:"evictions,omitempty"`
	}{Events: []Event{}}
	var found []registry.Event
	if summarize {
		found, response.Evictions = s.summarizedOperations(filter, offset+limit+1)
	} else {
		found = s.opts.State.Operations(filter, offset+limit+1)
	}
	response.More = len(found) > offset+limit
	for _, e := range found[min(offset, len(found)):min(offset+limit, len(found))] {
		response.Events = append(response.Events, toEvent(e))
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// Operation returns an operation of any plane from this replica's own state.
func (s *Server) Operation(id string) (registry.Event, bool) {
	return s.opts.State.Operation(id)
}

// How long a request for an operation waits for this replica to catch up: to prove that there is no such
// operation, and to get the latest progress of a running job.
const (
	notFoundCatchUpTimeout = 2 * time.Second
	progressCatchUpTimeout = 500 * time.Millisecond
)

// EventOf returns an operation. It reports an operation as unknown only after this replica has caught up,
// because the leader may have started it just now.
func (s *Server) EventOf(r *http.Request, id string) (e registry.Event, known bool, err error) {
	e, known = s.Operation(id)
	_, inRegistry := s.opts.State.Registry().Event(id)
	switch {
	case !known:
		if err := s.UpToDate(r, notFoundCatchUpTimeout); err != nil {
			return e, false, err
		}
	case !e.State.Final() && !inRegistry:
		// A client that alternates between replicas must not see the progress of a job go backwards.
		// Without a leader, the job makes no progress, so the local state will do.
		_ = s.UpToDate(r, progressCatchUpTimeout)
	default:
		return e, true, nil
	}
	e, known = s.Operation(id)
	return e, known, nil
}

// handleGetOperation handles GET /events/{id}.
func (s *Server) handleGetOperation(w http.ResponseWriter, r *http.Request) error {
	if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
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
	var response any = toEvent(e)
	if s.opts.Event != nil {
		response = s.opts.Event(r.Context(), &e, toEvent(e))
	}
	return s.WriteJSON(w, http.StatusOK, response)
}
