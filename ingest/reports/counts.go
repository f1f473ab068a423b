package reports

import (
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// counts are what a ledger adds up. Replicas exchange them by the names of the fields.
type counts struct {
	// These are the fields of pluginwire.Usage.
	Requests, VLLM, LMCache, Peer, Computed, Evicted, Cleared, Evictions, EvictionAgeMs uint64
	// Recomputed counts the computed tokens that another engine held.
	Recomputed uint64
	// These are the fields of hitrate.Traffic.
	Misrouted, Compared, NewPrompt, NewMisrouted uint64
}

func countsOf(u pluginwire.Usage) counts {
	return counts{Requests: u.Requests, VLLM: u.VLLM, LMCache: u.LMCache, Peer: u.Peer, Computed: u.Computed,
		Evicted: u.Evicted, Cleared: u.Cleared, Evictions: u.Evictions, EvictionAgeMs: u.EvictionAgeMs}
}

func (c *counts) fields() [14]*uint64 {
	return [...]*uint64{&c.Requests, &c.VLLM, &c.LMCache, &c.Peer, &c.Computed, &c.Evicted, &c.Cleared, &c.Evictions,
		&c.EvictionAgeMs, &c.Recomputed, &c.Misrouted, &c.Compared, &c.NewPrompt, &c.NewMisrouted}
}

func (c *counts) add(other counts) {
	addends := other.fields()
	for i, field := range c.fields() {
		*field += *addends[i]
	}
}

// since returns the increase from earlier to c. It returns false if a count has decreased.
func (c counts) since(earlier counts) (increase counts, ok bool) {
	before := earlier.fields()
	for i, field := range c.fields() {
		if *field < *before[i] {
			return counts{}, false
		}
		*field -= *before[i]
	}
	return c, true
}

func (c counts) prompt() uint64 { return c.VLLM + c.LMCache + c.Peer + c.Computed }

func (c counts) tokens() hitrate.EngineTokens {
	return hitrate.EngineTokens{VLLM: c.VLLM, LMCache: c.LMCache, Peer: c.Peer, Computed: c.Computed,
		Evicted: c.Evicted, Cleared: c.Cleared, Recomputed: c.Recomputed, Compared: c.Compared}
}

func (c counts) traffic() hitrate.Traffic {
	return hitrate.Traffic{Requests: c.Requests, Prompt: c.prompt(), Hit: c.prompt() - c.Computed, Evicted: c.Evicted,
		Cleared: c.Cleared, Misrouted: c.Misrouted, Compared: c.Compared, NewPrompt: c.NewPrompt,
		NewMisrouted: c.NewMisrouted}
}
