package hitrate

// This file describes the served hit rate of in-process engines, which count their prompt tokens themselves.

// EngineTokens divides prompt tokens by their source.
type EngineTokens struct {
	VLLM     uint64 `json:"vllm"`    // vLLM's own prefix cache
	LMCache  uint64 `json:"lmcache"` // the engine's memory or disk, or a remote store
	Peer     uint64 `json:"peer"`
	Computed uint64 `json:"computed"`
	// Evicted and Cleared are the parts of Computed that the engine once held, and lost to an eviction or a command.
	Evicted uint64 `json:"evicted"`
	Cleared uint64 `json:"cleared"`
	// Recomputed estimates the part of Computed that another engine held. It covers only the Compared prompt tokens,
	// which are those of the engines that send samples.
	Recomputed uint64 `json:"recomputed"`
	Compared   uint64 `json:"compared"`
}

// EngineRates are the shares of the prompt tokens, from 0 to 1. They are nil if there were no requests.
type EngineRates struct {
	Served  *float64 `json:"served"` // the sum of the next three
	VLLM    *float64 `json:"vllm"`
	LMCache *float64 `json:"lmcache"`
	Peer    *float64 `json:"peer"`
	Evicted *float64 `json:"evicted"`
	Cleared *float64 `json:"cleared"`
	// Recomputed is also nil if no tokens were compared.
	Recomputed *float64 `json:"recomputed"`
}

// Rates returns the rates of the counts.
func (t EngineTokens) Rates() EngineRates {
	served := t.VLLM + t.LMCache + t.Peer
	prompt := served + t.Computed
	return EngineRates{
		Served: ratio(served, prompt), VLLM: ratio(t.VLLM, prompt), LMCache: ratio(t.LMCache, prompt),
		Peer: ratio(t.Peer, prompt), Evicted: ratio(t.Evicted, prompt), Cleared: ratio(t.Cleared, prompt),
		Recomputed: ratio(t.Recomputed, t.Compared),
	}
}

// EngineFigures describe one in-process engine, or all of them.
type EngineFigures struct {
	EngineRates // of the last Window
	// EvictionAge is how long the chunks that were evicted in the last Window had been unused, in seconds on average.
	// It is nil if there were none.
	EvictionAge *float64 `json:"eviction_age_seconds"`
	// Total sums what the cluster has counted, including engine processes that have ended.
	Total EngineTokens `json:"total_tokens"`
}

// EngineReport is the engine_hit_rate section of GET /admin/status.
type EngineReport struct {
	EngineFigures
	WindowSeconds int `json:"window_seconds"`
	// Measured counts the registered engines that report their tokens, and Unknown those that do not.
	Measured int `json:"measured_engines"`
	Unknown  int `json:"unknown_engines"`
}
