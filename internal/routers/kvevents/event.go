package kvevents

// Kind is the type of a KV event.
type Kind uint8

// The kinds of events. The zero Kind stands for an unknown type.
const (
	Stored  Kind = iota + 1 // BlockStored: blocks were added to a tier
	Removed                 // BlockRemoved: blocks were removed from a tier
	Cleared                 // AllBlocksCleared: all tiers were emptied
)

// Event is one KV event, which describes one change to an engine's cache.
type Event struct {
	Kind Kind
	// Hashes holds the hashes of the affected blocks. Each engine chooses its own hash function, so a hash is
	// meaningful only within one event stream.
	Hashes []uint64
	// Medium is the storage tier, such as "GPU", "CPU" or "STORAGE", or "" if the event does not specify one.
	Medium string

	// The following fields are set only for Stored events.

	// Parent is the hash of the block that precedes the first block. It is valid only if HasParent is true.
	Parent uint64
	// HasParent is false if the first block is the start of a prompt.
	HasParent bool
	// Tokens holds BlockSize token IDs for each block. It is empty if the event only reports another tier for blocks
	// that are already known.
	Tokens []uint32
	// BlockSize is the number of tokens per block.
	BlockSize int
	// LoRA is the name of the LoRA adapter, or its decimal ID if the event has no name. It is "" for the base model.
	LoRA string
	// Salt is the request's cache_salt. An engine may include it only with the first block of a prompt.
	Salt string

	// Batch.Read sets the following fields, and AppendBatch ignores them.

	// Other is the number of blocks at the end of Hashes that depend on more than their tokens, LoRA adapter and salt,
	// for example on an image.
	Other int
	// Group is the index of the KV cache group of a hybrid model. Removed events have it too.
	Group int
	// Attention is the group's attention type, such as "full_attention", "sliding_window" or "mamba", or "" if the
	// event does not specify one.
	Attention string
	// Remote is true if the tier is not on the publisher's host. Removed events have it too.
	Remote bool
}

// Batch is the decoded payload of one message: the events that an engine published together. A Batch can be reused for
// many calls to Read, which then do not allocate.
type Batch struct {
	// Time is the publisher's timestamp, in seconds since the Unix epoch.
	Time float64
	// Events holds the events that were decoded, in the order in which they were published.
	Events []Event
	// Rank is the publisher's data-parallel rank, or -1 if the batch does not specify one.
	Rank int64
	// Lost is the number of malformed events that Read skipped.
	Lost int

	hasLookahead bool // see HasLookahead

	// hashes and tokens are the backing arrays of Event.Hashes and Event.Tokens. The next Read overwrites them.
	hashes []uint64
	tokens []uint32
}

// HasLookahead reports whether an event has lookahead_token_ids, which vLLM sends with EAGLE speculative decoding.
func (b *Batch) HasLookahead() bool { return b.hasLookahead }
