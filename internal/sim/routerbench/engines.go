package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/replay"
	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// The speed of an engine, in trace time.
const (
	prefillTimePerToken = shrink * time.Second / 20_000
	// decodeTime is how long a request stays open after its prefill. Routers count it as load meanwhile.
	decodeTime = 5 * time.Second
)

// engines are the simulated engines. Each prefills one prompt at a time.
type engines struct {
	fleet *simserver.Fleet
	clock *replay.Clock
	// An engine that receives a request sends a channel here, on which it receives the request's arrival time.
	arrivals chan chan time.Time

	mu     sync.Mutex
	result *routing.Result
	last   []*prefill // by engine
}

type prefill struct {
	end  time.Time     // valid after done
	done chan struct{} // closed when the prompt has been stored
}

// handler returns the HTTP API of one engine.
func (e *engines) handler(engine int) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /health", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("GET /v1/models", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"object": "list", "data": [{"id": %q, "object": "model"}]}`, model)
	})
	mux.HandleFunc("POST /v1/completions", func(w http.ResponseWriter, r *http.Request) { e.complete(engine, w, r) })
	return mux
}

func (e *engines) complete(engine int, w http.ResponseWriter, r *http.Request) {
	var request struct{ Prompt []int64 }
	if err := json.NewDecoder(r.Body).Decode(&request); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	current := &prefill{done: make(chan struct{})}
	e.mu.Lock()
	previous := e.last[engine]
	e.last[engine] = current
	e.mu.Unlock()

	routed := make(chan time.Time, 1)
	select {
	case e.arrivals <- routed:
	case <-r.Context().Done():
		close(current.done)
		return
	}
	arrival := <-routed
	current.end = arrival
	if previous != nil {
		if <-previous.done; previous.end.After(arrival) {
			current.end = previous.end
		}
	}
	server := e.fleet.Server(engine)
	hit := server.Holds(request.Prompt)
	current.end = current.end.Add(time.Duration(len(request.Prompt)-hit) * prefillTimePerToken)
	e.clock.Until(r.Context(), current.end)
	server.Serve(request.Prompt)
	e.mu.Lock()
	e.result.Add(engine, len(request.Prompt), hit, current.end.Sub(arrival))
	e.mu.Unlock()
	close(current.done)

	const token = `data: {"id": "1", "object": "text_completion", "choices": [{"index": 0, "text": "a"}]}` + "\n\n"
	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprint(w, token)
	_ = http.NewResponseController(w).Flush() // If the router is gone, the client reports it.
	e.clock.Until(r.Context(), current.end.Add(decodeTime))
	fmt.Fprint(w, "data: [DONE]\n\n")
}
