package api

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/registry"
)

var bodyWarm = rest.Schema{
	{Name: "max_bytes_per_second", Kind: rest.KindInt, Most: math.MaxInt64,
		Doc: "Rate limit for the copies. Default: 0, which is unlimited."},
	{Name: "max_requests", Kind: rest.KindInt, Least: 1, Most: servers.MaxRequests,
		Doc: "Maximum number of prefetch requests in flight. Default: 4."},
	{Name: "window_seconds", Kind: rest.KindInt, Least: 1, Most: longestWindow,
		Doc: "Copy the chunks that were stored or read within this many seconds. Default: 3600."},
	fieldEventID,
	rest.Closed, // A misspelled limit would otherwise be ignored.
}

var bodyDrain = slices.Concat(rest.Schema{
	{Name: "min_saved", Kind: rest.KindFloat, Most: 1,
		Doc: "The drain fails if its saved_fraction is lower. Default: 0."},
}, bodyWarm)

var codeDraining = rest.Define("draining", rest.ErrorClass{Status: http.StatusConflict,
	Advice: "choose another server, or return this one to service: kvctrld drain ID --stop"})

// copying returns the routes and metrics of drains and warm-ups.
func (s *Server) copying() part {
	if !s.prefetching() {
		return part{}
	}
	routes := func(path string, kind registry.CommandKind, body rest.Schema, start, cancel string) []replica.Route {
		return []replica.Route{
			{Method: "POST", Path: path, Mutate: s.startCopy(kind), Body: body, Params: commandParams,
				Answer: "Accepted", Errors: commandErrors, Summary: start},
			{Method: "DELETE", Path: path, Mutate: s.cancelCopy(kind), Params: commandParams,
				Answer: "CopyingEnded", Errors: commandErrors, Summary: cancel},
		}
	}
	return part{
		routes: slices.Concat(
			routes(pathDrain, registry.CommandDrain, bodyDrain,
				"Drain an MP server: copy its unique chunks to other servers",
				"Cancel a drain and return the MP server to service"),
			routes(pathWarm, registry.CommandWarm, bodyWarm,
				"Warm up an MP server with the fleet's most used chunks",
				"Cancel a warm-up")),
		metrics: []family{{Name: "kvctrl_coordinator_draining", Kind: scrape.Gauge, Labels: []string{"instance_id"},
			Help: "1 if the MP server is being drained or has been drained. No chunks are copied to such a server.",
			Values: func(now *sample, emit func(float64, ...string)) {
				for _, server := range now.Servers {
					emit(scrape.Flag(s.opts.Directory.Draining(server.ID)), server.ID)
				}
			}}},
	}
}

// startCopy returns the handler that starts a drain or warm-up.
func (s *Server) startCopy(kind registry.CommandKind) replica.Mutator {
	return func(t replica.RequestOptions, vs rest.Values) (*replica.Mutation, error) {
		id := t.Var("instance_id")
		m, err := s.mutation(t, kind, fmt.Sprintf("%s of MP server %q", kind, id))
		if err != nil {
			return nil, err
		}
		request := servers.CopyRequest{
			EventID:       s.AssignOperationID(m, t, vs["event_id"].Str, servers.NewEventID(kind)),
			Kind:          kind,
			Server:        id,
			MaxRequests:   vs["max_requests"].Int(),
			WindowSeconds: vs["window_seconds"].Int(),
		}
		if rate := vs["max_bytes_per_second"]; rate.Present {
			request.BytesPerSecond = new(rate.Int())
		}
		if minimum := vs["min_saved"]; minimum.Present {
			request.MinSaved = &minimum.Float
		}
		response := func(eventID string) any { return map[string]string{"event_id": eventID} }
		m.Recorded = func() (int, any, bool, error) {
			event, known := s.Operation(request.EventID)
			if known && (event.Kind != kind || event.Source.Instance != id) {
				return 0, nil, true, &lifecycle.ConflictError{Event: event}
			}
			return http.StatusAccepted, response(request.EventID), known, nil
		}
		m.Act = func(ctx context.Context) (int, any, error) {
			if status, body, known, err := m.Recorded(); known {
				return status, body, err
			}
			// The ID is that of the running job if the server has one already.
			eventID, err := s.opts.Commander.StartCopy(ctx, request)
			if errors.Is(err, servers.ErrMinSavedUnsupported) {
				err = rest.Problemf(rest.CodeNotReady, "%v", err)
			}
			return http.StatusAccepted, response(eventID), err
		}
		return m, nil
	}
}

// cancelCopy returns the handler that cancels a drain or warm-up.
func (s *Server) cancelCopy(kind registry.CommandKind) replica.Mutator {
	return func(t replica.RequestOptions, _ rest.Values) (*replica.Mutation, error) {
		id := t.Var("instance_id")
		m, err := s.mutation(t, kind, fmt.Sprintf("cancellation of the %s of MP server %q", kind, id))
		if err != nil {
			return nil, err
		}
		m.Repeats = true
		m.Act = func(ctx context.Context) (int, any, error) {
			err := s.opts.Commander.StopCopying(ctx, id, kind == registry.CommandDrain)
			return http.StatusOK, map[string]string{"instance_id": id, "status": "stopped"}, err
		}
		return m, nil
	}
}

// Status codes of servers whose drain has finished.
const (
	drained     = "drained"
	drainFailed = "drain_failed"
)

// drainOf returns the status code of a server with a drain mark, its description, and the next step.
func drainOf(mark directory.Copying) (code, description, advice string) {
	switch {
	case mark.Failed:
		return drainFailed, "could not be drained", "find the cause with kvctrld events --kind drain and drain it again"
	case mark.Ended:
		return drained, "is drained", "restart it"
	}
	return "draining", "is being drained", "restart it when the drain has finished"
}

// copiedEvent is the response of GET /events/{id} for a drain or warm-up.
type copiedEvent struct {
	replica.Event
	servers.Copied
}

// event adds the progress of a drain or warm-up to the fields that all operations have.
func (o *Options) event(ctx context.Context, e *registry.Event, row replica.Event) any {
	if e.Kind != registry.CommandDrain && e.Kind != registry.CommandWarm {
		return row
	}
	return copiedEvent{Event: row, Copied: o.Commander.Copied(ctx, e)}
}
