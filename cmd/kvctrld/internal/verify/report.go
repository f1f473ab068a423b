package verify

import (
	"fmt"
	"slices"
	"time"
)

// Result is the outcome of a check, or of all checks of an engine.
type Result string

// Only a check can be Skipped, which does not keep its engine from passing.
const (
	Passed       Result = "passed"
	Failed       Result = "failed"
	Inconclusive Result = "inconclusive"
	Skipped      Result = "skipped"
)

// Report is the output of kvctrld verify --json.
type Report struct {
	Engines []EngineReport `json:"engines"`
}

// EngineReport has the checks of one vLLM server, or of one of its data-parallel ranks.
type EngineReport struct {
	URL  string `json:"url"`
	Rank *int   `json:"data_parallel_rank,omitempty"`
	// Instance is the engine's own instance ID, or that of its MP server.
	Instance string  `json:"instance_id,omitempty"`
	Model    string  `json:"model,omitempty"`
	Result   Result  `json:"result"`
	Checks   []Check `json:"checks"`
}

// Name returns the engine's URL, and its rank if the server has several.
func (r EngineReport) Name() string {
	if r.Rank == nil {
		return r.URL
	}
	return fmt.Sprintf("%s rank %d", r.URL, *r.Rank)
}

// The names of the checks. A report has serverCheck only if the engine's API has kept the other checks from running.
const (
	serverCheck  = "server"
	indexCheck   = "index"
	hitCheck     = "hit"
	partialCheck = "partial"
	wholeCheck   = "whole"
	moveCheck    = "move"
	peerCheck    = "peer"
)

// checkOrder lists the checks of a usable engine.
var checkOrder = []string{indexCheck, hitCheck, partialCheck, wholeCheck, moveCheck, peerCheck}

// Check is the outcome of one check. It has advice if it has failed or is inconclusive.
type Check struct {
	Name   string `json:"name"`
	Result Result `json:"result"`
	Detail string `json:"detail"`
	Advice string `json:"advice,omitempty"`

	// These are present if they were measured. The times are medians, up to the first token.
	Distance        *float64 `json:"distance,omitempty"`
	Noise           *float64 `json:"noise,omitempty"`
	LoadedSeconds   float64  `json:"loaded_seconds,omitempty"`
	ComputedSeconds float64  `json:"computed_seconds,omitempty"`
}

// withTimes adds the median times to the first token with and without LMCache.
func (c Check) withTimes(loaded, computed []time.Duration) Check {
	with := median(loaded)
	without := median(computed)
	c.LoadedSeconds = with.Seconds()
	c.ComputedSeconds = without.Seconds()
	c.Detail += fmt.Sprintf("; first token in %d ms, or %d ms without the cache", with.Milliseconds(),
		without.Milliseconds())
	return c
}

func median(times []time.Duration) time.Duration {
	return slices.Sorted(slices.Values(times))[len(times)/2]
}

// finding says why a check has not passed, and what to do about it. Functions return it in place of an error.
type finding struct {
	result         Result
	detail, advice string
}

// failure returns the finding for a fault. It needs advice.
func failure(format string, args ...any) *finding {
	return &finding{result: Failed, detail: fmt.Sprintf(format, args...)}
}

// doubt returns the finding for a check that could not be made. It needs advice.
func doubt(format string, args ...any) *finding {
	return &finding{result: Inconclusive, detail: fmt.Sprintf(format, args...)}
}

// skip returns the finding for a check that does not apply.
func skip(format string, args ...any) *finding {
	return &finding{result: Skipped, detail: fmt.Sprintf(format, args...)}
}

func (f *finding) advise(advice string) *finding {
	f.advice = advice
	return f
}

func (f *finding) check(name string) Check {
	return Check{Name: name, Result: f.result, Detail: f.detail, Advice: f.advice}
}

// worstOf returns the worst result of an engine's checks.
func worstOf(checks []Check) Result {
	for _, result := range []Result{Failed, Inconclusive, Passed} {
		if slices.ContainsFunc(checks, func(c Check) bool { return c.Result == result }) {
			return result
		}
	}
	return Inconclusive
}
