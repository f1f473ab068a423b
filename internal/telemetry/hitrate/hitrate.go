// Package hitrate defines how cache hit rates are counted and reported.
package hitrate

import (
	"net/http"
	"time"
)

// Window is the period that the rates in a Report cover.
const Window = 5 * time.Minute

// UncountedHeader is a request header that leaves a lookup out of the predicted hit rate, whatever its value. The CLI
// sends it, because an operator's lookups say nothing about the fleet's traffic.
const UncountedHeader = "X-Kvctrl-Uncounted"

// Counts reports whether a lookup request counts toward the predicted hit rate.
func Counts(r *http.Request) bool {
	_, uncounted := r.Header[UncountedHeader]
	return !uncounted
}

// Tokens are the token counts from which the rates are computed.
type Tokens struct {
	// Requested counts the tokens that engines looked up in MP servers. It excludes the prefix that an engine had in
	// its own cache, and the incomplete chunk at the end of a prompt.
	Requested uint64 `json:"requested"`
	// Hit counts the requested tokens that were found. HitL1 and HitL2 divide it by tier, except for servers that do
	// not report tiers. LMCache counts a hit at a peer as L2.
	Hit   uint64 `json:"hit"`
	HitL1 uint64 `json:"hit_l1"`
	HitL2 uint64 `json:"hit_l2"`
	// Prompt counts whole prompts, and PromptHit the part that either the engine or its MP server had cached.
	Prompt    uint64 `json:"prompt"`
	PromptHit uint64 `json:"prompt_hit"`
	// Computed counts the tokens that engines computed and stored, and Recomputed those that another server held.
	Computed   uint64 `json:"computed"`
	Recomputed uint64 `json:"recomputed"`
}

func (t *Tokens) fields() [8]*uint64 {
	return [...]*uint64{&t.Requested, &t.Hit, &t.HitL1, &t.HitL2, &t.Prompt, &t.PromptHit, &t.Computed, &t.Recomputed}
}

// Plus returns the sum of t and other.
func (t Tokens) Plus(other Tokens) Tokens {
	addends := other.fields()
	for i, field := range t.fields() {
		*field += *addends[i]
	}
	return t
}

// Since returns the increase from earlier to t. It returns false if a count has decreased.
func (t Tokens) Since(earlier Tokens) (increase Tokens, ok bool) {
	before := earlier.fields()
	for i, field := range t.fields() {
		if *field < *before[i] {
			return Tokens{}, false
		}
		*field -= *before[i]
	}
	return t, true
}

// Rates are fractions from 0 to 1. A rate is nil if it is unknown, or if there was nothing to measure.
type Rates struct {
	// These are shares of whole prompts, like EngineRates. WithGPU is the sum of the next two, and what users know as
	// the served hit rate.
	WithGPU    *float64 `json:"with_gpu"`
	VLLM       *float64 `json:"vllm"`
	LMCache    *float64 `json:"lmcache"`
	Recomputed *float64 `json:"recomputed"`
	// Served and its parts are shares of the requested tokens.
	Served *float64 `json:"served"`
	L1     *float64 `json:"l1"`
	L2     *float64 `json:"l2"`
	// RecomputedShare is a share of the computed tokens.
	RecomputedShare *float64 `json:"recomputed_share"`
}

// Rates returns the rates of the counts.
func (t Tokens) Rates() Rates {
	rates := Rates{
		Served:          ratio(t.Hit, t.Requested),
		WithGPU:         ratio(t.PromptHit, t.Prompt),
		RecomputedShare: ratio(t.Recomputed, t.Computed),
	}
	if t.Requested > 0 || t.PromptHit > 0 {
		fromServers := min(t.Hit, t.PromptHit)
		rates.VLLM, rates.LMCache = ratio(t.PromptHit-fromServers, t.Prompt), ratio(fromServers, t.Prompt)
	}
	if t.Computed > 0 {
		rates.Recomputed = ratio(t.Recomputed, t.Prompt)
	}
	if t.HitL1+t.HitL2 == t.Hit {
		rates.L1 = ratio(t.HitL1, t.Requested)
		rates.L2 = ratio(t.HitL2, t.Requested)
	}
	return rates
}

func ratio(part, whole uint64) *float64 {
	if whole == 0 {
		return nil
	}
	return new(min(float64(part)/float64(whole), 1))
}

// Figures describe the whole fleet or one model.
type Figures struct {
	Rates // of the last Window
	// Total sums the counters of all server processes that the cluster has scraped, including those that have ended.
	Total Tokens `json:"total_tokens"`
}

// Report is the hit_rate section of GET /admin/status. It must not be modified.
type Report struct {
	Figures
	WindowSeconds int                `json:"window_seconds"`
	Models        map[string]Figures `json:"models"`
	Servers       Coverage           `json:"servers"`
	// Stale is true if this replica has no recent figures from the leader. All rates are then nil.
	Stale bool `json:"stale"`
	// LastMinute is for charts, which need a shorter period than Window.
	LastMinute Rates `json:"-"`
	// Drop is nil unless the served hit rate has dropped.
	Drop *Drop `json:"-"`
	// Activity has the figures of each MP server.
	Activity Activity `json:"-"`
	// FailingStores holds the MP servers whose L2 stores fail, by ID. The same scrapes reveal them.
	FailingStores map[string]StoreFailures `json:"-"`
	// Failures lists the other operations that fail, according to the servers' counters.
	Failures []Failures `json:"-"`
	// Overflowed holds the IDs of the MP servers whose event queue has overflowed since they started.
	Overflowed map[string]bool `json:"-"`
}

// Operation is something that an MP server does with a chunk. Replicas exchange these numbers, so they must not change.
type Operation int

const (
	L1Store Operation = iota // of a computed or a loaded chunk
	L1Read
	L2Load // from storage or from a peer
	NumOperations
)

// Failures counts the chunks for which a server has recently attempted an operation, and those for which it has failed.
type Failures struct {
	Server    string    `json:"instance_id"`
	Operation Operation `json:"operation"`
	Attempted int64     `json:"attempted"`
	Failed    int64     `json:"failed"`
}

// StoreFailures counts the objects that a server has recently tried to store in L2, and those that have failed.
type StoreFailures struct {
	Submitted int64 `json:"submitted"`
	Failed    int64 `json:"failed"`
}

// Coverage describes the latest scrape of the fleet.
type Coverage struct {
	Scraped int `json:"scraped"`
	// Failed counts the servers whose last two scrapes failed, or that are too slow to be scraped within Window.
	Failed int           `json:"failed"`
	Errors []ScrapeError `json:"errors,omitempty"` // the first few of the failed servers
	// Off is true if the leader runs with --scrape-servers=false.
	Off bool `json:"off,omitempty"`
}

// ScrapeError says why the counters of an MP server cannot be read.
type ScrapeError struct {
	Server string `json:"instance_id"`
	Error  string `json:"error"`
}
