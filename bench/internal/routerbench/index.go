package main

import (
	"context"
	"errors"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// modelIndex is a feed that answers lookups as POST /query would, from the changes that have been delivered.
type modelIndex struct {
	chunks  [servers]map[string]mpmodel.Residency // by hash
	pending []indexChange
}

type indexChange struct {
	engine *engine
	object mpmodel.Object
}

// cachedPrefix has the lengths of an engine's prefix in L1, and in L1 or L2, in the tokens of the original trace.
type cachedPrefix struct {
	CPU  int `json:"cpu"`
	Disk int `json:"disk"`
}

func (x *modelIndex) start(context.Context, []*engine) error {
	for i := range x.chunks {
		x.chunks[i] = map[string]mpmodel.Residency{}
	}
	return nil
}

func (x *modelIndex) changed(e *engine, change mpmodel.Change) {
	x.pending = append(x.pending, indexChange{e, change.Object})
}

func (x *modelIndex) served(*engine, mpmodel.Prompt) {}

func (x *modelIndex) deliver(context.Context) error {
	for _, change := range x.pending {
		x.chunks[change.engine.index][change.object.Hash] = change.engine.cache.Residency(change.object)
	}
	x.pending = x.pending[:0]
	return nil
}

func (x *modelIndex) replaced(context.Context, *engine) error { return errors.ErrUnsupported }

func (x *modelIndex) lookup(e *engine, prompt mpmodel.Prompt) (prefix cachedPrefix) {
	for _, chunk := range prompt.Chunks {
		where := x.chunks[e.index][chunk.Hash]
		if !where.L1 && !where.L2 {
			break
		}
		if where.L1 && prefix.CPU == prefix.Disk {
			prefix.CPU += e.chunkTokens
		}
		prefix.Disk += e.chunkTokens
	}
	return prefix
}
