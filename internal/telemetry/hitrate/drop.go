package hitrate

import (
	"math"
	"slices"
	"time"
)

// This file finds a drop of the hit rate, and its cause, for both planes. A cache is an in-process engine or an MP
// server. ingest/reports/DESIGN.md gives the reasons for the rules.

const (
	// PeriodLength is the resolution of a Trend.
	PeriodLength = 15 * time.Second
	// Lookback is how long ago the rate may have been higher.
	Lookback = time.Hour
	// WarmUpTime is how long a cache counts as new, or as recently stopped.
	WarmUpTime = 3 * Window

	// A drop must reach minDrop, and minErrors standard errors.
	minDrop   = 0.10
	minErrors = 3
	// minCompared is the share of the prompt tokens that must have been compared to rule out routing.
	minCompared = 0.9
)

// Traffic counts requests and their prompt tokens.
type Traffic struct {
	Requests uint64 `json:"requests,omitempty"`
	Prompt   uint64 `json:"prompt,omitempty"`
	Hit      uint64 `json:"hit,omitempty"`
	// Evicted and Cleared were computed although the cache once held them. Only in-process engines know that.
	Evicted uint64 `json:"evicted,omitempty"`
	Cleared uint64 `json:"cleared,omitempty"`
	// Misrouted counts the other tokens that were computed although another cache held them. It covers only the part of
	// Prompt that was Compared with the index.
	Misrouted uint64 `json:"misrouted,omitempty"`
	Compared  uint64 `json:"compared,omitempty"`
	// NewPrompt and NewMisrouted are the parts of Prompt and Misrouted that involve a new cache.
	NewPrompt    uint64 `json:"new_prompt,omitempty"`
	NewMisrouted uint64 `json:"new_misrouted,omitempty"`
}

// Plus returns the sum of t and other.
func (t Traffic) Plus(other Traffic) Traffic {
	return Traffic{
		Requests: t.Requests + other.Requests, Prompt: t.Prompt + other.Prompt, Hit: t.Hit + other.Hit,
		Evicted: t.Evicted + other.Evicted, Cleared: t.Cleared + other.Cleared,
		Misrouted: t.Misrouted + other.Misrouted, Compared: t.Compared + other.Compared,
		NewPrompt: t.NewPrompt + other.NewPrompt, NewMisrouted: t.NewMisrouted + other.NewMisrouted,
	}
}

func (t Traffic) share(tokens uint64) float64 { return float64(tokens) / float64(t.Prompt) }

// Period is the traffic that was counted in the PeriodLength from Start.
type Period struct {
	Start time.Duration `json:"start"`
	Traffic
}

// Trend holds the periods of a fleet that had any traffic, oldest first.
type Trend []Period

// IsNew reports whether a cache is still warming up. One that started before the fleet's first request, which was
// counted in the period that begins at first, has had nothing to catch up on.
func IsNew(started, first, now time.Duration) bool {
	return started > max(first+PeriodLength, now-WarmUpTime)
}

// Life describes the latest process of a cache.
type Life struct {
	Name           string
	Started, Heard time.Duration
	IsRunning      bool
}

// Cause is the likely reason for a drop.
type Cause string

const (
	NewPrompts Cause = "new prompts"
	Evictions  Cause = "evictions"
	Clears     Cause = "clears"
	Restarts   Cause = "restarts"
	Routing    Cause = "routing"
)

// Drop describes a fall in a fleet's served hit rate.
type Drop struct {
	// From is the rate Ago earlier, and To the current one.
	From  float64       `json:"from"`
	To    float64       `json:"to"`
	Ago   time.Duration `json:"ago"`
	Cause Cause         `json:"cause"`
	// Caches are those that the cause concerns, if it concerns only some.
	Caches []string `json:"caches,omitempty"`
	// Misrouted is the rise of the share that was computed although another cache held it.
	Misrouted float64 `json:"misrouted,omitempty"`
	// MayBeRouting is true if the cause is NewPrompts, but too few tokens were compared to rule out Routing.
	MayBeRouting bool `json:"may_be_routing,omitempty"`
}

// FindDrop returns nil unless the rate has dropped. It calls lives only if it has.
func (t Trend) FindDrop(now time.Duration, lives func() []Life) *Drop {
	current := t.window(now)
	peak, peakAt, found := t.findPeak(current, now)
	if !found {
		return nil
	}
	drop := &Drop{From: peak.share(peak.Hit), To: current.share(current.Hit), Ago: now - peakAt}
	evicted := current.share(current.Evicted) - peak.share(peak.Evicted)
	cleared := current.share(current.Cleared) - peak.share(peak.Cleared)
	isComparable := peak.share(peak.Compared) >= minCompared*current.share(current.Compared)
	if isComparable {
		drop.Misrouted = current.share(current.Misrouted) - peak.share(peak.Misrouted)
	}
	rest := drop.From - drop.To - evicted - cleared - drop.Misrouted
	change := findTurnover(lives(), max(peakAt-Window, t[0].Start+PeriodLength, now-WarmUpTime))

	switch max(evicted, cleared, rest, drop.Misrouted) {
	case evicted:
		drop.Cause = Evictions
	case cleared:
		drop.Cause = Clears
	case rest:
		if change.share()*drop.From >= rest/2 {
			drop.Cause, drop.Caches = Restarts, change.names
			break
		}
		drop.Cause = NewPrompts
		isRuledOut := isComparable && current.share(current.Compared) >= minCompared
		drop.MayBeRouting = !isRuledOut && change.started+change.unchanged > 1
	default:
		// A new cache computes what the others hold, however good the router is.
		amongOld := float64(current.Misrouted-current.NewMisrouted) / float64(max(current.Prompt-current.NewPrompt, 1))
		if change.started > 0 && amongOld-peak.share(peak.Misrouted) < drop.Misrouted/3 {
			drop.Cause, drop.Caches = Restarts, change.names
			break
		}
		drop.Cause = Routing
	}
	return drop
}

// window returns the traffic of the periods that start within the Window before end.
func (t Trend) window(end time.Duration) (sum Traffic) {
	for _, p := range t {
		if p.Start > end-Window && p.Start <= end {
			sum = sum.Plus(p.Traffic)
		}
	}
	return sum
}

// findPeak returns the earlier window whose rate exceeds the current one most clearly, if any does.
func (t Trend) findPeak(current Traffic, now time.Duration) (peak Traffic, at time.Duration, found bool) {
	if current.Requests == 0 || current.Prompt == 0 {
		return peak, 0, false
	}
	var largestExcess float64
	for _, p := range t {
		earlier := t.window(p.Start)
		if now-p.Start > Lookback || earlier.Requests == 0 || earlier.Prompt == 0 {
			continue
		}
		standardError := math.Sqrt(1/float64(earlier.Requests)+1/float64(current.Requests)) / 2
		excess := earlier.share(earlier.Hit) - current.share(current.Hit) - max(minDrop, minErrors*standardError)
		if excess >= largestExcess {
			peak, at, found, largestExcess = earlier, p.Start, true, excess
		}
	}
	return peak, at, found
}

// turnover counts the caches by what they have done since some time.
type turnover struct {
	started, stopped, unchanged int
	names                       []string // of those that have started or stopped
}

func findTurnover(lives []Life, since time.Duration) (t turnover) {
	for _, life := range lives {
		switch {
		case life.IsRunning && life.Started > since:
			t.started++
			t.names = append(t.names, life.Name)
		case life.IsRunning:
			t.unchanged++
		case life.Heard > since:
			t.stopped++
			t.names = append(t.names, life.Name)
		}
	}
	slices.Sort(t.names)
	return t
}

// share returns the part of the fleet that has changed. A cache that replaces another counts once.
func (t turnover) share() float64 {
	changed := max(t.started, t.stopped)
	return float64(changed) / float64(max(changed+t.unchanged, 1))
}
