package main

import (
	"bytes"
	"context"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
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

func TestModelIndex_ShowsOnlyDeliveredChanges(t *testing.T) {
	hasher, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		t.Fatal(err)
	}
	index, e := &modelIndex{}, &engine{chunkTokens: agents.chunkTokens()}
	withDisk := experiment{scenario: scenario{traffic: agents, l2: true}}
	e.cache = newCache(0, 1, withDisk, func(change mpmodel.Change) { index.changed(e, change) })
	if err := index.start(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	store := func(token int64, chunks int) mpmodel.Prompt {
		prompt := mpmodel.NewPrompt(hasher, modelEngine, "", slices.Repeat([]int64{token}, chunks*chunkSize))
		e.cache.Store(time.Time{}, prompt)
		return prompt
	}
	prompt := store(0, 2)
	wantChange := func(before, after cachedPrefix) {
		t.Helper()
		if got := index.lookup(e, prompt); got != before {
			t.Errorf("before the delivery: got %+v, want %+v", got, before)
		}
		err := index.deliver(t.Context())
		if got := index.lookup(e, prompt); err != nil || got != after {
			t.Errorf("after the delivery: got %+v and the error %v, want %+v", got, err, after)
		}
	}
	inL1 := cachedPrefix{CPU: 2048, Disk: 2048}
	wantChange(cachedPrefix{}, inL1)
	for token := range int64(10) { // fills L1
		store(1+token, l1Tokens/e.chunkTokens/10)
	}
	wantChange(inL1, cachedPrefix{Disk: 2048})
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
