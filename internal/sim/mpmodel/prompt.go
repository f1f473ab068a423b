package mpmodel

import "github.com/kvctrl/kvctrl/coordinator/tokens"

// Attention is a model's kind of attention, which determines its object groups.
type Attention uint8

const (
	// Full attention has one object group.
	Full Attention = iota
	// SlidingWindow adds a second object group with a window (--separate-object-groups).
	SlidingWindow
	// Recurrent adds a second object group with recurrent state, as in Mamba models.
	Recurrent
)

// Engine describes an inference engine, which serves one model.
type Engine struct {
	Model     string
	Attention Attention
	Ranks     int
}

// ObjectGroups returns the number of object groups of the engine's model.
func (e Engine) ObjectGroups() int {
	if e.Attention == Full {
		return 1
	}
	return 2
}

func (e Engine) objectsPerChunk() int { return e.ObjectGroups() * e.Ranks }

// Object identifies one rank's part of a chunk in one object group. Hash has the raw bytes of the chunk hash.
type Object struct {
	Model, Salt, Hash string
	Rank, Group       int
}

// Chunk is a complete chunk of a prompt.
type Chunk struct {
	Hash   string
	Tokens []uint32
	Offset int // position of the first token in the prompt
}

// Part is an object together with the chunk that it belongs to.
type Part struct {
	Object
	Chunk *Chunk
}

// Prompt is a hashed prompt. It is immutable, and may be used with any server that has its engine.
type Prompt struct {
	Engine Engine
	Chunks []Chunk
	Parts  []Part // chunk by chunk, then by object group and rank
}

// NewPrompt hashes the complete chunks of a token sequence.
func NewPrompt(hasher *tokens.Hasher, engine Engine, salt string, tokenIDs []int64) Prompt {
	ids := make([]uint32, len(tokenIDs))
	for i, id := range tokenIDs {
		ids[i] = uint32(id)
	}
	size := hasher.ChunkSize()
	hashes := string(hasher.Hashes(nil, ids))
	p := Prompt{Engine: engine, Chunks: make([]Chunk, len(ids)/size)}
	p.Parts = make([]Part, 0, len(p.Chunks)*engine.objectsPerChunk())
	for i := range p.Chunks {
		width := len(hashes) / len(p.Chunks)
		c := &p.Chunks[i]
		*c = Chunk{Hash: hashes[i*width:][:width], Tokens: ids[i*size:][:size], Offset: i * size}
		for group := range engine.ObjectGroups() {
			for rank := range engine.Ranks {
				o := Object{Model: engine.Model, Salt: salt, Hash: c.Hash, Rank: rank, Group: group}
				p.Parts = append(p.Parts, Part{Object: o, Chunk: c})
			}
		}
	}
	return p
}

// isRecurrentState reports whether an object of the prompt holds recurrent state.
func (p Prompt) isRecurrentState(o Object) bool {
	return p.Engine.Attention == Recurrent && o.Group > 0
}

// usableChunks returns the length of the longest prefix that an engine can use, given which indexes of Parts are
// available. Recurrent state is needed only for the last chunk of the prefix.
func (p Prompt) usableChunks(available func(index int) bool) (usable int) {
	perChunk := p.Engine.objectsPerChunk()
	for n := range p.Chunks {
		hasState := true
		for i := n * perChunk; i < (n+1)*perChunk; i++ {
			switch {
			case available(i):
			case p.isRecurrentState(p.Parts[i].Object):
				hasState = false
			default:
				return usable
			}
		}
		if hasState {
			usable = n + 1
		}
	}
	return usable
}

// readsPart reports whether an engine that uses the first n chunks reads the object with an index in Parts.
func (p Prompt) readsPart(n, index int) bool {
	chunk := index / p.Engine.objectsPerChunk()
	return chunk == n-1 || (chunk < n && !p.isRecurrentState(p.Parts[index].Object))
}
