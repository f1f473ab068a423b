// Package kvevents reads and writes vLLM's KV events: batches in msgpack which say what blocks
// a cache stored and removed. SGLang and LMCache write them, too, and routers read them.
//
// vLLM's events were arrays up to 0.23 and are maps since 0.24, and each release adds fields.
// Batch.Read takes all of them; AppendBatch writes what the routers take that were tried:
// testdata/kv-events.jsonl has frames of many releases, and what each router made of them.
package kvevents

// Kind is what an event tells.
type Kind uint8

const (
	Stored  Kind = iota + 1 // blocks are in a tier
	Removed                 // blocks are no longer in a tier
	Cleared                 // nothing is left in any tier
)

// Event is one change of a cache.
type Event struct {
	Kind   Kind
	Hashes []uint64 // names of the blocks. Engines choose them, so they say nothing elsewhere
	Medium string   // the tier: "GPU", "CPU", "STORAGE" ..; "" is not told

	// The rest is told of stored blocks only.

	// Parent is the block before the first one, which begins a prompt if there is none.
	Parent    uint64
	HasParent bool
	// Tokens are BlockSize tokens for each block, or none if only the place is told.
	Tokens    []uint32
	BlockSize int
	LoRA      string // the adapter's name, or its number if it has none; "" for none
	Salt      string // cache_salt. Engines may tell it only with the first block of a prompt

	// What follows is read, and never written.

	// Other is how many of the last blocks depend on more than that: on an image, for example.
	Other int
	// Group is the cache group of a hybrid model, also of removed blocks, and Attention its
	// kind ("full_attention", "sliding_window", "mamba" ..; "" is not told).
	Group     int
	Attention string
	// Remote is set if the tier is not where the publisher is, also of removed blocks.
	Remote bool
}

// Batch is what a cache told at once.
type Batch struct {
	Time   float64 // in seconds since 1970
	Events []Event
	Rank   int64 // data parallel rank; -1 is not told
	Lost   int   // events that made no sense

	hasLookahead bool

	// Memory of the events, which the next Read uses again.
	hashes []uint64
	tokens []uint32
}

// HasLookahead reports whether an event has lookahead_token_ids, which vLLM sends with EAGLE speculative decoding.
func (b *Batch) HasLookahead() bool { return b.hasLookahead }
