package hitrate

import (
	"cmp"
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
	server            string
	fresh, recomputed tally
	isRecent          bool // They count in the rates.
	wasDeferred       bool
}

// maxKnownKinds limits the kinds of engines whose ranks a leader remembers.
const maxKnownKinds = 10 * maxModels

// converter turns the stored keys of one round into tokens.
type converter struct {
	table     *chunks.Table
	chunkSize int64
	ranks     map[engineKind]int // caches indexedRanks
	previous  map[engineKind]int // the ranks of the previous round
	known     map[engineKind]int // the last ranks that were complete, or the same in two rounds in a row
	// deferred waits for the next round, because the index newly lacks some of its ranks. They may only be late.
	deferred []computedKeys
}

// next returns the converter of the following round.
func (c *converter) next(table *chunks.Table, chunkSize int64) *converter {
	known := c.known
	if known == nil || len(known) > maxKnownKinds {
		known = map[engineKind]int{}
	}
	return &converter{table: table, chunkSize: chunkSize, ranks: map[engineKind]int{}, previous: c.ranks, known: known}
}

// enterOrDefer adds computed keys to the ledger, or else to c.deferred.
func (c *converter) enterOrDefer(l *ledger, keys computedKeys) {
	if c.newlyLacksRanks(keys) {
		keys.wasDeferred = true
		c.deferred = append(c.deferred, keys)
	} else {
		c.enter(l, keys)
	}
}

// enter adds computed keys to the ledger.
func (c *converter) enter(l *ledger, keys computedKeys) {
	for model, tokens := range c.tokens(keys) {
		l.add(model, tokens, keys.isRecent)
		if keys.isRecent {
			l.noteRecomputed(keys.server, tokens.Recomputed)
		}
	}
}

// newlyLacksRanks examines every kind of engine, so that the next round can confirm the ranks of each.
func (c *converter) newlyLacksRanks(keys computedKeys) (lacks bool) {
	for _, t := range []tally{keys.fresh, keys.recomputed} {
		for kind := range t.firstGroup {
			if ranks := c.indexedRanks(kind); ranks > 0 && ranks != c.known[kind] {
				lacks = true
			}
		}
	}
	return lacks
}

// tokens returns the token counts of computed keys.
func (c *converter) tokens(computed computedKeys) byModel {
	convert := func(kind engineKind, keys float64) uint64 {
		ranks := cmp.Or(c.indexedRanks(kind), c.known[kind]) // All chunks may have been evicted since.
		if computed.wasDeferred {
			ranks = cmp.Or(ranks, c.previous[kind])
		}
		return uint64(math.Round(keys / float64(cmp.Or(ranks, int(kind.worldSize))) * float64(c.chunkSize)))
	}
	counts := byModel{}
	for kind, keys := range computed.fresh.firstGroup {
		counts.add(modelLabel(kind.model), figures.Tokens{Computed: convert(kind, keys)})
	}
	for kind, keys := range computed.recomputed.firstGroup {
		tokens := convert(kind, keys)
		counts.add(modelLabel(kind.model), figures.Tokens{Computed: tokens, Recomputed: tokens})
	}
	return counts
}

// indexedRanks returns how many ranks store a part of each chunk, or 0 if the index has none. That is less than the
// world size if ranks share their KV cache, as with MLA. LMCache does not report it, so lookups use the index too.
func (c *converter) indexedRanks(kind engineKind) int {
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
	if ranks >= int(kind.worldSize) || ranks > 0 && ranks == c.previous[kind] {
		c.known[kind] = ranks
	}
	c.ranks[kind] = ranks
	return ranks
}
