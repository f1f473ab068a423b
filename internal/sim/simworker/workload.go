package simworker

import (
	"cmp"
	"math/rand/v2"
)

// WorkloadOptions configure the prompts. These are conversations that begin with one of a
// few shared prefixes and grow by one turn each time they return, usually to the same
// instance as before. Sizes are in chunks.
type WorkloadOptions struct {
	Conversations int // active at the same time. Default 64
	Prefixes      int // number of shared prefixes. Default 8
	PrefixChunks  int // default 4
	TurnChunks    int // default 2
	MaxTurns      int // a conversation starts again after this many. Default 16
	// Stray is the percentage of turns that go to a random instance. Default 20.
	Stray int
}

func (o WorkloadOptions) withDefaults() WorkloadOptions {
	o.Conversations = cmp.Or(o.Conversations, 64)
	o.Prefixes = cmp.Or(o.Prefixes, 8)
	o.PrefixChunks = cmp.Or(o.PrefixChunks, 4)
	o.TurnChunks = cmp.Or(o.TurnChunks, 2)
	o.MaxTurns = cmp.Or(o.MaxTurns, 16)
	o.Stray = cmp.Or(o.Stray, 20)
	return o
}

// Step is one request: a prompt and the instance that computes it.
type Step struct {
	Instance int
	Tokens   []int64
}

// Workload generates steps. The same seed and options give the same steps. Concurrency: one
// goroutine.
type Workload struct {
	o             WorkloadOptions
	seed          uint64
	chunk         int
	instances     int
	rng           *rand.Rand
	conversations []conversation
	started       uint64 // conversations begun so far
}

type conversation struct {
	id    uint64
	home  int
	turns int
}

// NewWorkload creates a workload for the given number of instances, with chunks of
// chunkSize tokens.
func NewWorkload(seed uint64, instances, chunkSize int, o WorkloadOptions) *Workload {
	o = o.withDefaults()
	w := &Workload{o: o, seed: seed, chunk: chunkSize, instances: instances, rng: rand.New(rand.NewPCG(seed, 0x6b76))}
	w.conversations = make([]conversation, o.Conversations)
	for i := range w.conversations {
		w.conversations[i] = w.begin()
	}
	return w
}

func (w *Workload) begin() conversation {
	w.started++
	return conversation{id: w.started, home: w.rng.IntN(w.instances)}
}

// Next returns the next step.
func (w *Workload) Next() Step {
	i := w.rng.IntN(len(w.conversations))
	t := &w.conversations[i]
	if t.turns >= w.o.MaxTurns {
		*t = w.begin()
	}
	t.turns++
	if w.rng.IntN(100) < w.o.Stray {
		t.home = w.rng.IntN(w.instances)
	}
	return Step{Instance: t.home, Tokens: w.prompt(*t)}
}

// prompt returns the shared prefix followed by the conversation's own turns.
func (w *Workload) prompt(t conversation) []int64 {
	prefix := w.o.PrefixChunks * w.chunk
	own := t.turns * w.o.TurnChunks * w.chunk
	tokens := make([]int64, 0, prefix+own)
	shared := t.id % uint64(w.o.Prefixes)
	for i := range prefix {
		tokens = append(tokens, token(w.seed, shared, i))
	}
	for i := range own {
		tokens = append(tokens, token(w.seed, uint64(w.o.Prefixes)+t.id, i))
	}
	return tokens
}

// token returns a deterministic pseudo-random token ID (splitmix64) for a position in the sequence with the given ID.
func token(seed, sequenceID uint64, position int) int64 {
	z := seed + sequenceID*0x9e3779b97f4a7c15 + uint64(position)*0xbf58476d1ce4e5b9
	z = (z ^ z>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	return int64((z ^ z>>31) % 128_000)
}
