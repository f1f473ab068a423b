package api

import (
	"context"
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

var bodyCopying = rest.Schema{
	{Name: "max_bytes_per_second", Kind: rest.KindInt, Most: math.MaxInt64,
		Doc: "How much may be copied in a second. Default: 0, which is no limit."},
	{Name: "max_requests", Kind: rest.KindInt, Least: 1, Most: servers.MaxRequests,
		Doc: "How many prompts may be copied at a time. Default: 4."},
	{Name: "window_seconds", Kind: rest.KindInt, Least: 1, Most: longestWindow,
		Doc: "Copy what was stored or read within so many seconds. Default: 3600."},
	fieldEventID,
	rest.Closed, // a misspelt limit would be none
}

var codeDraining = rest.Define("draining", rest.KindOf{Status: http.StatusConflict,
	Advice: "choose another one, or keep this one: kvctrld drain ID --stop"})

// copying takes servers out of the fleet and into it without losing what prompts need.
func (s *Server) copying() part {
	if !s.prefetching() {
		return part{}
	}
	both := func(path string, kind registry.CommandKind, begin, end string) []replica.Route {
		return []replica.Route{
			{Method: "POST", Path: path, Mutate: s.copy(kind), Body: bodyCopying, Params: commandParams,
				Answer: "Accepted", Errors: commandErrors, Summary: begin},
			{Method: "DELETE", Path: path, Mutate: s.stopCopying(kind), Params: commandParams,
				Answer: "CopyingEnded", Errors: commandErrors, Summary: end},
		}
	}
	return part{
		routes: slices.Concat(
			both(pathDrain, registry.CommandDrain,
				"Copy what only this MP server has to others, and copy nothing to it from now on",
				"End its drain: it is a server like the others again"),
			both(pathWarm, registry.CommandWarm, "Have an MP server load what the fleet uses most", "End that")),
		metrics: []family{{Name: "kvctrl_coordinator_draining", Kind: scrape.Gauge, Labels: []string{"instance_id"},
			Help: "1 while an MP server is drained: nothing is copied to it until it restarts.",
			Values: func(now *sample, emit func(float64, ...string)) {
				for _, m := range now.Servers {
					emit(scrape.Flag(s.opts.Directory.Draining(m.ID)), m.ID)
				}
			}}},
	}
}

func (s *Server) copy(kind registry.CommandKind) replica.Mutator {
	return func(t replica.Terms, vs rest.Values) (*replica.Mutation, error) {
		id := t.Var("instance_id")
		m, err := s.mutation(t, kind, fmt.Sprintf("%s of MP server %q", kind, id))
		if err != nil {
			return nil, err
		}
		x := directory.Copying{Drain: kind == registry.CommandDrain, Bytes: -1,
			Requests: vs["max_requests"].Int(), Window: vs["window_seconds"].Int()}
		if rate := vs["max_bytes_per_second"]; rate.Present {
			x.Bytes = rate.Int()
		}
		x.Event = s.Commanded(m, t, vs["event_id"].Str, servers.NewEventID(kind))
		answer := func(id string) any { return map[string]string{"event_id": id} }
		m.Recorded = func() (int, any, bool, error) {
			ev, known := s.opts.State.Registry().Event(x.Event)
			if known && (ev.Kind != kind || ev.Source.Instance != id) {
				return 0, nil, true, &lifecycle.ConflictError{Event: ev}
			}
			return http.StatusAccepted, answer(x.Event), known, nil
		}
		m.Act = func(ctx context.Context) (int, any, error) {
			if status, body, known, err := m.Recorded(); known {
				return status, body, err
			}
			event, err := s.opts.Commander.Copy(ctx, id, x) // which may be that of another request
			return http.StatusAccepted, answer(event), err
		}
		return m, nil
	}
}

func (s *Server) stopCopying(kind registry.CommandKind) replica.Mutator {
	return func(t replica.Terms, _ rest.Values) (*replica.Mutation, error) {
		id := t.Var("instance_id")
		m, err := s.mutation(t, kind, fmt.Sprintf("the end of what is copied for MP server %q", id))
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

// Codes of servers whose drain has ended.
const (
	drained     = "drained"
	drainFailed = "drain_failed"
)

// drainOf says how far a drain is, and what to do next.
func drainOf(x directory.Copying) (code, how, then string) {
	switch {
	case x.Failed:
		return drainFailed, "could not be drained", "see why with kvctrld events --kind drain, and drain it again"
	case x.Ended:
		return drained, "is drained", "restart it"
	}
	return "draining", "is being drained", "restart it when that has ended"
}

// copiedEvent is a drain or a warm-up in the answer of GET /events/{id}.
type copiedEvent struct {
	replica.Event
	servers.Copied
}

// event adds how far a drain or a warm-up is to what is known of all commands.
func (o *Options) event(ctx context.Context, e *registry.Event, row replica.Event) any {
	if e.Kind != registry.CommandDrain && e.Kind != registry.CommandWarm {
		return row
	}
	return copiedEvent{row, o.Commander.Copied(ctx, e)}
}
