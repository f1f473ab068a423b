package main

import (
	"bytes"
	"context"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
	"github.com/kvctrl/kvctrl/internal/sim/trace/tracetest"
)

func TestGoodput_InterpolatesInBothDirections(t *testing.T) {
	// The wait doubles with each request per second, and reaches the objective at a rate of 3.
	measure := func(load float64) (outcome, error) {
		return outcome{Rate: load, WaitP90: objective.Seconds() * math.Exp2(load-3)}, nil
	}
	for load, want := range map[float64]float64{1: 3, 2.9: 3, 8: 3, 100: 0} {
		first, _ := measure(load)
		if got, err := goodput(load, first, measure); err != nil || math.Abs(got-want) > 1e-9 {
			t.Errorf("from a load of %v: got %v and the error %v, want %v", load, got, err, want)
		}
	}
}

// roundRobin is a router in the test's process.
type roundRobin struct {
	pods []*pod
	next int
}

func (r *roundRobin) addPod(e *engine) (*pod, error) { return &pod{engine: e}, nil }
func (r *roundRobin) sendFirstToken() error          { return nil }
func (r *roundRobin) end() error                     { return nil }

func (r *roundRobin) start(_ context.Context, pods []*pod) error {
	r.pods = pods
	return nil
}

func (r *roundRobin) replace(_ context.Context, old, fresh *pod) error {
	r.pods[slices.Index(r.pods, old)] = fresh
	return nil
}

func (r *roundRobin) awaitEvents(context.Context) error { return nil }

func (r *roundRobin) route(context.Context, int, *call) (*pod, response, error) {
	r.next++
	return r.pods[(r.next-1)%len(r.pods)], r, nil
}

// The benchmark and the estimate have independent models of the caches and engines.
func TestSimulate_AgreesWithTheEstimateOnItsWrittenWorkload(t *testing.T) {
	format := trace.Format{ChunkSize: chat.chunkTokens()}
	conversations := tracetest.Conversations(tracetest.Options{Requests: 2500, Active: 200})
	source, err := trace.Read(strings.NewReader(conversations), format)
	if err != nil {
		t.Fatal(err)
	}
	w := newWorkload(source, chat, 1.5, 1)
	var text bytes.Buffer
	if err := w.appendTrace(&text); err != nil {
		t.Fatal(err)
	}
	written, err := trace.Read(&text, format)
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range []scenario{{}, {rollout: true}, {rollout: true, l2: true}} {
		s.traffic = chat
		got, err := simulate(t.Context(), experiment{scenario: s, routers: 1}, w, &roundRobin{}, noFeed{})
		if err != nil {
			t.Fatal(err)
		}
		model := routing.Scenario{
			Policy: routing.RoundRobin, Servers: servers, PrefillSpeed: prefillSpeed,
			WarmUp: warmUp, Rollout: s.rollout,
			Cache: routing.CacheSize{
				Capacity: l1Tokens, Watermark: routing.DefaultWatermark, EvictionRatio: routing.DefaultEvictionRatio,
			},
		}
		if s.l2 {
			model.L2Capacity = l2Tokens
		}
		want, err := routing.Run(t.Context(), written, model)
		if err != nil || got.HitRate == 0 || math.Abs(got.HitRate-want.HitRate()) > 0.02 {
			t.Errorf("%+v: got a hit rate of %.3f and the error %v, want %.3f", s, got.HitRate, err, want.HitRate())
		}
	}
}

func TestParseSamples(t *testing.T) {
	want := []scenario{
		{label: "agents:0.2", traffic: agents, load: 0.2}, {label: "short:1", traffic: shortChats, load: 1},
	}
	if got, err := parseSamples("agents:0.2,short:1"); err != nil || !slices.Equal(got, want) {
		t.Errorf("got %+v and the error %v, want %+v", got, err, want)
	}
	for _, list := range []string{"agents", "agents:0", "agents:NaN", "agents:Inf", "other:1", "chat:1,"} {
		if got, err := parseSamples(list); err == nil {
			t.Errorf("%q: got %+v, want an error", list, got)
		}
	}
}

func TestFields_FindsNestedFieldsAndSurvivesTruncation(t *testing.T) {
	message := bodyMessage(requestBody, []byte("prompt"), true)[5:]
	if got := field(message, requestBody, 1); string(got) != "prompt" {
		t.Errorf("got the body %q, want prompt", got)
	}
	for n := range len(message) {
		if got := field(message[:n], requestBody, 1); got != nil {
			t.Errorf("got the body %q from the first %d bytes, want none", got, n)
		}
	}
}
