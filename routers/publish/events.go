package publish

import (
	"slices"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
	"github.com/kvctrl/kvctrl/routers/publish/tree"
)

// media maps tiers to the values of an event's medium field that all routers recognize.
var media = []struct {
	tier routers.Tiers
	name string
}{{routers.CPU, "CPU"}, {routers.Disk, "STORAGE"}}

// retractionEvents returns the events that remove the items from every tier in which a router may have them.
func retractionEvents(items []tree.Item) []kvevents.Event {
	return appendRemovals(nil, items, func(item *tree.Item) routers.Tiers {
		return item.First | item.Stored | item.Last
	})
}

// updateEvents returns the events that bring a router's state of the items up to date.
func updateEvents(items []tree.Item, blockSize int) []kvevents.Event {
	events := appendRemovals(nil, items, func(item *tree.Item) routers.Tiers {
		if item.Stored != 0 {
			return 0 // removed below
		}
		return item.First
	})
	numTokens := 0
	for i := range items {
		numTokens += items[i].Text.Len()
	}
	// All store events share these two buffers.
	tokens, hashes := make([]uint32, 0, numTokens), make([]uint64, 0, numTokens/blockSize)
	for i := range items {
		item := &items[i]
		if item.Stored == 0 {
			continue
		}
		firstToken, firstHash := len(tokens), len(hashes)
		tokens, hashes = item.Text.Append(tokens), appendBlockHashes(hashes, item)
		stored := kvevents.Event{Kind: kvevents.Stored, BlockSize: blockSize, Salt: item.Salt,
			Tokens: slices.Clip(tokens[firstToken:]), Hashes: slices.Clip(hashes[firstHash:])}
		if item.Parent != "" {
			stored.Parent, stored.HasParent = parentBlockHash(item), true
		}
		// Routers apply events one by one. Removing a chunk right before storing it keeps its absence short.
		events = appendRemovals(events, items[i:i+1], func(item *tree.Item) routers.Tiers { return item.First })
		for _, medium := range media {
			if item.Stored&medium.tier != 0 {
				stored.Medium = medium.name
				events = append(events, stored)
			}
		}
	}
	return appendRemovals(events, items, func(item *tree.Item) routers.Tiers { return item.Last })
}

// appendRemovals appends one BlockRemoved event per tier. tiersOf selects the tiers to remove an item from.
func appendRemovals(events []kvevents.Event, items []tree.Item,
	tiersOf func(*tree.Item) routers.Tiers) []kvevents.Event {
	for _, medium := range media {
		var hashes []uint64
		for i := range items {
			if tiersOf(&items[i])&medium.tier != 0 {
				hashes = appendBlockHashes(hashes, &items[i])
			}
		}
		if len(hashes) > 0 {
			events = append(events, kvevents.Event{Kind: kvevents.Removed, Hashes: hashes, Medium: medium.name})
		}
	}
	return events
}
