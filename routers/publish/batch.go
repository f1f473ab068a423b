package publish

import (
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
	"github.com/kvctrl/kvctrl/routers/publish/tree"
)

// batch is what an audience has to know after a position. All streams that are there share it.
type batch struct {
	batchKey
	to    uint64
	whole bool // to was the end when this was read

	once     sync.Once
	items    []tree.Item // until once
	messages []message
}

type batchKey struct {
	audience *audience
	from     uint64
	how      how
	ours     bool // blocks have our names, even if the map wants those of engines
}

// how is what a stream needs.
type how uint8

const (
	changes how = iota // since its position, at which it knew exactly what there was
	again              // everything anew: nobody knows what the router knows
	goodbye            // everything is taken back
)

// message is a batch as routers read it.
type message struct {
	model   string // as requests have it
	apart   bool   // routers that do not read all fields would take it for the base model's, or another tenant's
	events  int
	payload []byte
}

// keptBatches is how many batches are kept for other streams. Those of one audience are next to
// each other in a session, and sessions do the same at about the same time.
const keptBatches = 64

// next returns the batch after a position. The caller holds mu, and calls encode without it.
//
// A kept one may name chunks that are gone by now. So it is of use only while the view still has all
// changes after it, which the reader hears next.
func (p *Publisher) next(key batchKey) *batch {
	usable := func(b *batch) bool { return b.batchKey == key && b.to >= key.audience.view.Lost() }
	if i := slices.IndexFunc(p.recent, usable); i >= 0 {
		return p.recent[i]
	}
	b := &batch{batchKey: key}
	b.items, b.to = key.audience.view.Read(key.from, key.how != changes, batchTokens, nil)
	b.whole = b.to == key.audience.view.End()
	if b.to == key.from { // there was nothing; soon there may be something
		return b
	}
	if len(p.recent) == keptBatches {
		p.recent = slices.Delete(p.recent, 0, 1)
	}
	p.recent = append(p.recent, b)
	return b
}

// encode returns the messages of a batch.
func (b *batch) encode() []message {
	b.once.Do(func() {
		for len(b.items) > 0 { // almost always, all are of one model
			stored, salted := b.items[0].Model, b.items[0].Salt != ""
			model := b.audience.requested(stored)
			var group, others []tree.Item
			for _, i := range b.items {
				if i.Model != stored || (i.Salt != "") != salted {
					others = append(others, i)
					continue
				}
				if i.Model = model; b.ours { // names of blocks, too, are to differ where routers see another model
					i.Names, i.ParentNames = nil, nil
				}
				group = append(group, i)
			}
			b.items = others
			if model == "" {
				continue
			}
			_, adapter := routers.SplitAdapter(stored)
			if events := eventsOf(group, b.audience.blockSize, b.how == goodbye); len(events) > 0 {
				now := float64(time.Now().UnixMicro()) / 1e6
				b.messages = append(b.messages, message{model, salted || adapter != "", len(events),
					kvevents.AppendBatch(nil, now, events, b.audience.form)})
			}
		}
	})
	return b.messages
}

// media are the names of tiers that all routers know.
var media = []struct {
	tier routers.Tiers
	name string
}{{routers.CPU, "CPU"}, {routers.Disk, "STORAGE"}}

// eventsOf returns what routers are told about some chunks.
func eventsOf(items []tree.Item, blockSize int, goodbye bool) []kvevents.Event {
	if goodbye {
		return removed(nil, items, func(i *tree.Item) routers.Tiers { return i.First | i.Stored | i.Last })
	}
	events := removed(nil, items, func(i *tree.Item) routers.Tiers {
		if i.Stored != 0 {
			return 0
		}
		return i.First
	})
	var tokens []uint32
	var hashes []uint64
	for k := range items {
		i := &items[k]
		if i.Stored == 0 {
			continue
		}
		e := kvevents.Event{Kind: kvevents.Stored, BlockSize: blockSize, Salt: i.Salt}
		at := len(hashes)
		hashes = appendNames(hashes, i)
		e.Hashes = hashes[at:len(hashes):len(hashes)]
		at = len(tokens)
		tokens = i.Text.Append(tokens)
		e.Tokens = tokens[at:len(tokens):len(tokens)]
		if i.Parent != "" {
			last := i.ParentNames
			if last == nil {
				last = appendBlocks(nil, i.Model, i.Salt, i.Parent, i.ParentBlocks-1, i.ParentBlocks)
			}
			e.Parent, e.HasParent = last[len(last)-1], true
		}
		// A router applies one event after the other. So each chunk is taken back just before it is stored.
		events = removed(events, items[k:k+1], func(i *tree.Item) routers.Tiers { return i.First })
		for _, m := range media {
			if i.Stored&m.tier != 0 {
				e.Medium = m.name
				events = append(events, e)
			}
		}
	}
	return removed(events, items, func(i *tree.Item) routers.Tiers { return i.Last })
}

// removed appends an event for each tier in which blocks are taken back.
func removed(events []kvevents.Event, items []tree.Item, from func(*tree.Item) routers.Tiers) []kvevents.Event {
	for _, m := range media {
		var hashes []uint64
		for k := range items {
			if i := &items[k]; from(i)&m.tier != 0 {
				hashes = appendNames(hashes, i)
			}
		}
		if len(hashes) > 0 {
			events = append(events, kvevents.Event{Kind: kvevents.Removed, Hashes: hashes, Medium: m.name})
		}
	}
	return events
}
