package hitrate

import (
	"cmp"
	"maps"
	"math"
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// engineKind identifies engines that divide a chunk into the same keys.
type engineKind struct {
	model     string
	worldSize int64
}

func kindOf(family *chunks.Family) engineKind {
	return engineKind{model: family.Model, worldSize: max(family.Ranks>>24, 1)} // See chunks.KVRank.
}

// computedKeys are keys that one server has computed.
type computedKeys struct {
	fresh, recomputed tally
	isRecent          bool // They count in the rates.
}

// maxKnownKinds limits the kinds of engines whose ranks a leader remembers.
const maxKnownKinds = 10 * maxModels

// converter turns the stored keys of one round into tokens.
type converter struct {
	table     *chunks.Table
	chunkSize int64
	ranks     map[engineKind]int // caches storedRanks
	known     map[engineKind]int // the ranks of earlier rounds
	// deferred waits for the next round, because the index newly lacks some of its ranks. They may only be late.
	deferred []computedKeys
}

// next returns the converter of the following round.
func (c *converter) next(table *chunks.Table, chunkSize int64) *converter {
	known := c.known
	if known == nil || len(known) > maxKnownKinds {
		known = map[engineKind]int{}
	}
	maps.Copy(known, c.ranks)
	return &converter{table: table, chunkSize: chunkSize, ranks: map[engineKind]int{}, known: known}
}

// enterOrDefer adds computed keys to the ledger, or else to c.deferred.
func (c *converter) enterOrDefer(l *ledger, keys computedKeys) {
	if c.newlyLacksRanks(keys.fresh) || c.newlyLacksRanks(keys.recomputed) {
		c.deferred = append(c.deferred, keys)
	} else {
		c.enter(l, keys)
	}
}

// enter adds computed keys to the ledger.
func (c *converter) enter(l *ledger, keys computedKeys) {
	for model, tokens := range c.tokens(keys.fresh, keys.recomputed) {
		l.add(model, tokens, keys.isRecent)
	}
}

func (c *converter) newlyLacksRanks(t tally) bool {
	for kind := range t.firstGroup {
		if ranks := c.storedRanks(kind); ranks < int(kind.worldSize) && ranks != c.known[kind] {
			return true
		}
	}
	return false
}

// tokens returns the token counts of computed keys.
func (c *converter) tokens(fresh, recomputed tally) byModel {
	convert := func(kind engineKind, keys float64) uint64 {
		return uint64(math.Round(keys / float64(c.storedRanks(kind)) * float64(c.chunkSize)))
	}
	counts := byModel{}
	for kind, keys := range fresh.firstGroup {
		counts.add(modelLabel(kind.model), figures.Tokens{Computed: convert(kind, keys)})
	}
	for kind, keys := range recomputed.firstGroup {
		tokens := convert(kind, keys)
		counts.add(modelLabel(kind.model), figures.Tokens{Computed: tokens, Recomputed: tokens})
	}
	return counts
}

// storedRanks returns how many ranks store a part of each chunk. That is less than the world size if ranks share their
// KV cache, as with MLA. LMCache does not report it, so it comes from the index, as it does for lookups.
func (c *converter) storedRanks(kind engineKind) int {
	if ranks, known := c.ranks[kind]; known {
		return ranks
	}
	ranks := 0
	for _, layout := range c.table.EnginesIn(chunks.Namespace{Model: kind.model}) {
		inLayout := 0
		for _, set := range layout {
			if set.Group == 0 && kindOf(&set.Family) == kind {
				inLayout += bits.OnesCount16(set.All)
			}
		}
		ranks = max(ranks, inLayout)
	}
	if ranks == 0 { // All chunks have been evicted since.
		ranks = cmp.Or(c.known[kind], int(kind.worldSize))
	}
	c.ranks[kind] = ranks
	return ranks
}
