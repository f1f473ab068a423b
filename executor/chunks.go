package executor

import (
	"slices"
	"sort"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/prompt"
	"github.com/kvctrl/kvctrl/internal/syncutil/warmpool"
	"github.com/kvctrl/kvctrl/registry"
)

// This file finds a command's chunks in the index and among the registry's marks.

// KeysOf returns a function that computes the keys under which an instance stores the
// chunks of a prompt, judging by what the instance holds now. last returns the key of the
// last chunk within the first n tokens, and is called for every chunk. ok is false if the
// instance does not hold the start of the prompt under any known profile. tokens is
// reused after the final call of last.
type KeysOf func(r *registry.Registry, instance string, tokens []int64) (last func(n int) (registry.Key, bool), ok bool)

// promptChunks are the chunks of a command's prompt. The zero value means that their keys are unknown.
type promptChunks struct {
	keys         []registry.Key // the last chunk may be partial
	size, tokens int64          // the lengths of a chunk and of the prompt
}

func (p promptChunks) known() bool { return len(p.keys) > 0 }

// within returns the keys of the chunks that end within the first n tokens.
func (p promptChunks) within(n int64) []registry.Key {
	if n >= p.tokens {
		return p.keys
	}
	return p.keys[:min(int(n/p.size), len(p.keys))]
}

// end returns the keys from the last full chunk on, because not every engine stores a partial one.
func (p promptChunks) end() []registry.Key {
	if !p.known() {
		return nil
	}
	return p.keys[min(max(int(p.tokens/p.size), 1), len(p.keys))-1:]
}

// findChunks sets op.chunks if an instance holds the start of the prompt, and reports whether they are known.
func (op *operation) findChunks(instance string) bool {
	if !op.chunks.known() {
		op.chunks = op.executor.chunksOf(op.prompt, instance)
	}
	return op.chunks.known()
}

// tokenIDBuffers holds the arguments of KeysOf, which a waiting move may call many times.
var tokenIDBuffers warmpool.Pool[[]int64]

// chunksOf computes the keys under which an instance stores a prompt. It returns the zero value if they are unknown.
func (e *Executor) chunksOf(prompt *lmcache.EncodedTokens, instance string) (p promptChunks) {
	if e.opts.KeysOf == nil || prompt.Len() == 0 {
		return p
	}
	buf := tokenIDBuffers.Get()
	ids, ok := prompt.AppendIDs((*buf)[:0])
	*buf = ids
	defer tokenIDBuffers.Put(buf, 8*cap(ids))
	if !ok { // No vocabulary contains such a number.
		return p
	}
	last, ok := e.opts.KeysOf(e.opts.Registry(), instance, ids)
	if !ok {
		return p
	}

	// The chunk size is the length of the shortest prefix that has a key.
	size := sort.Search(len(ids), func(n int) bool { _, ok := last(n); return ok && n > 0 })
	for end := size; end < len(ids)+size; end += size {
		if key, ok := last(min(end, len(ids))); ok {
			p.keys = append(p.keys, key)
		}
	}
	return promptChunks{keys: slices.Compact(p.keys), size: int64(size), tokens: int64(len(ids))}
}

// held returns those of the keys that a stream holds.
func (op *operation) held(stream registry.StreamRef, keys []registry.Key) []registry.Key {
	reg := op.registry()
	return slices.DeleteFunc(slices.Clone(keys), func(key registry.Key) bool { return !reg.Holds(stream, key) })
}

// countOnSource returns the largest number of the keys that a rank holds in the source location.
func (op *operation) countOnSource(keys []registry.Key) (n int64) {
	for _, t := range op.tasks {
		n = max(n, int64(len(op.held(streamOf(t.source, op.command.Source.Location), keys))))
	}
	return n
}

// prefixChunks returns the number of the prompt's leading chunks that a stream holds. LMCache's commands act on these.
func (op *operation) prefixChunks(stream registry.StreamRef) (n int) {
	reg := op.registry()
	for n < len(op.chunks.keys) && reg.Holds(stream, op.chunks.keys[n]) {
		n++
	}
	return n
}

// marked returns the keys of a stream's marks of one kind, in ascending order.
func (op *operation) marked(stream registry.StreamRef, kind registry.MarkKind) (keys []registry.Key) {
	if !op.registry().HasMarks(stream.WorkerRef, kind) {
		return nil
	}
	for _, set := range op.registry().Marks(stream.WorkerRef) {
		if set.Stream == stream && set.Kind == kind {
			for _, m := range set.Marks {
				keys = append(keys, m.Key)
			}
		}
	}
	slices.Sort(keys)
	return keys
}

// anyMarked reports whether any of the keys has a mark of the given kind.
func (op *operation) anyMarked(stream registry.StreamRef, kind registry.MarkKind, keys []registry.Key) bool {
	return len(op.registry().Marked(stream, kind, keys)) > 0
}

// markState is what a command has learned about some chunks. Its value is the registry.MarkChange.Evictions that
// records it.
type markState int64

const (
	// mayBeCompressed lasts from just before a compression until the compressed form is evicted.
	mayBeCompressed markState = registry.EvictionsPerCompression
	// untilEvicted is the state of a moved or pinned chunk.
	untilEvicted markState = 1
	// unmarked chunks are ordinary, or gone.
	unmarked markState = 0
)

// changeMarks adds a registry.MarkChange to the operation's effects. Ranks share equal changes, to save space.
func (op *operation) changeMarks(stream registry.StreamRef, kind registry.MarkKind, keys []registry.Key,
	state markState) {
	if len(keys) > 0 {
		op.changeMarksWithHead(stream, kind, keys, state, op.head())
	}
}

// changeMarksWithHead is changeMarks with the given registry.Mark.Head.
func (op *operation) changeMarksWithHead(stream registry.StreamRef, kind registry.MarkKind, keys []registry.Key,
	state markState, head uint64) {
	if len(keys) == 0 {
		return
	}
	target := registry.Target{Instance: stream.Instance, Location: stream.Location}
	for i, c := range op.effects.Marks {
		if c.Target == target && c.Kind == kind && c.Evictions == int64(state) && c.Head == head &&
			slices.Equal(c.Keys, keys) {
			op.effects.Marks[i].Ranks = append(c.Ranks, stream.Worker)
			return
		}
	}
	op.effects.Marks = append(op.effects.Marks, registry.MarkChange{
		Target: target, Ranks: []int64{stream.Worker}, Kind: kind, Keys: keys, Head: head, Evictions: int64(state),
	})
}

// head returns the registry.Mark.Head of the command's prompt.
func (op *operation) head() uint64 { return prompt.Hash(op.prompt.Prefix(prompt.HeadTokens)) }

// promptHash identifies the command's whole prompt.
func (op *operation) promptHash() uint64 { return prompt.Hash(op.prompt) }

// promptKey returns the key of a registry.MarkCompressedPrompt for the command's prompt.
func (op *operation) promptKey() registry.Key { return registry.Key(op.promptHash()) }

// without returns the keys that are not in except.
func without(keys, except []registry.Key) []registry.Key {
	if len(keys) == 0 || slices.Equal(keys, except) {
		return nil
	}
	excluded := setOf(except)
	return slices.DeleteFunc(slices.Clone(keys), func(key registry.Key) bool { return excluded[key] })
}

func setOf(keys []registry.Key) map[registry.Key]bool {
	set := make(map[registry.Key]bool, len(keys))
	for _, key := range keys {
		set[key] = true
	}
	return set
}
