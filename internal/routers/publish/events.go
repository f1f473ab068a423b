package publish

import (
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/routers/publish/tree"
)

// media maps tiers to the values of an event's medium field that all routers recognize.
var media = []struct {
	tier routers.Tiers
	name string
}{{routers.CPU, "CPU"}, {routers.Disk, "STORAGE"}}

// eventBuilder converts items to events. The events refer to the builder's buffers, so they are valid until the
// builder's next call. A chunk's events take several kilobytes, which would otherwise dominate garbage collection.
type eventBuilder struct {
	events []kvevents.Event
	tokens []uint32 // backing memory of the events' token IDs
	hashes []uint64 // backing memory of the events' block hashes

	// previous is the most recently stored chunk, which is usually the parent of the next one, and previousBlock is the
	// hash of its last block.
	previous      routers.ChunkID
	previousBlock uint64
	// known holds the block hashes of each item, or nil until they are needed. A resync needs them at least twice.
	known [][]uint64
}

var eventBuilderPool = sync.Pool{New: func() any { return new(eventBuilder) }}

func (b *eventBuilder) reset(numItems int) {
	b.known = append(b.known[:0], make([][]uint64, numItems)...)
	b.events = b.events[:0]
	b.tokens = b.tokens[:0]
	b.hashes = b.hashes[:0]
	b.previous = routers.ChunkID{}
}

// retractionEvents returns the events that remove the items from every tier in which a router may have them.
func (b *eventBuilder) retractionEvents(items []tree.Item) []kvevents.Event {
	b.reset(len(items))
	b.addRemovals(items, 0, func(item *tree.Item) routers.Tiers { return item.First | item.Stored | item.Last })
	return b.events
}

// updateEvents returns the events that bring a router's state of the items up to date.
func (b *eventBuilder) updateEvents(items []tree.Item, blockSize int) []kvevents.Event {
	b.reset(len(items))
	b.addRemovals(items, 0, func(item *tree.Item) routers.Tiers {
		if item.Stored != 0 {
			return 0 // removed below
		}
		return item.First
	})
	for i := range items {
		if items[i].Stored == 0 {
			continue
		}
		// Routers apply events one by one. Removing a chunk right before storing it keeps its absence short.
		b.addRemovals(items[i:i+1], i, func(item *tree.Item) routers.Tiers { return item.First })
		b.addStores(&items[i], i, blockSize)
	}
	b.addRemovals(items, 0, func(item *tree.Item) routers.Tiers { return item.Last })
	return b.events
}

// addHashes appends the block hashes of an item to b.hashes. index is the item's position among all items.
func (b *eventBuilder) addHashes(item *tree.Item, index int) {
	if known := b.known[index]; known != nil {
		b.hashes = append(b.hashes, known...)
		return
	}
	first := len(b.hashes)
	b.hashes = appendBlockHashes(b.hashes, item)
	b.known[index] = b.hashes[first:]
}

// addStores adds one BlockStored event for each tier in item.Stored.
func (b *eventBuilder) addStores(item *tree.Item, index, blockSize int) {
	firstToken := len(b.tokens)
	firstHash := len(b.hashes)
	b.tokens = item.Tokens.Append(b.tokens)
	b.addHashes(item, index)
	stored := kvevents.Event{Kind: kvevents.Stored, BlockSize: blockSize, Salt: item.Salt,
		Tokens: slices.Clip(b.tokens[firstToken:]), Hashes: slices.Clip(b.hashes[firstHash:])}
	if item.Parent != "" {
		stored.Parent, stored.HasParent = b.previousBlock, true
		if b.previous != (routers.ChunkID{Model: item.Model, Salt: item.Salt, Hash: item.Parent}) {
			stored.Parent = parentBlockHash(item)
		}
	}
	b.previous = routers.ChunkID{Model: item.Model, Salt: item.Salt, Hash: item.Hash}
	b.previousBlock = b.hashes[len(b.hashes)-1]
	for _, medium := range media {
		if item.Stored&medium.tier != 0 {
			stored.Medium = medium.name
			b.events = append(b.events, stored)
		}
	}
}

// addRemovals adds one BlockRemoved event per tier. tiersOf selects the tiers to remove an item from. firstIndex is
// the position of items[0] among all items.
func (b *eventBuilder) addRemovals(items []tree.Item, firstIndex int, tiersOf func(*tree.Item) routers.Tiers) {
	for _, medium := range media {
		firstHash := len(b.hashes)
		for i := range items {
			if tiersOf(&items[i])&medium.tier != 0 {
				b.addHashes(&items[i], firstIndex+i)
			}
		}
		if hashes := slices.Clip(b.hashes[firstHash:]); len(hashes) > 0 {
			b.events = append(b.events, kvevents.Event{Kind: kvevents.Removed, Hashes: hashes, Medium: medium.name})
		}
	}
}
