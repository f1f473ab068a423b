package main

import (
	"context"
	"encoding/binary"

	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// feed tells the routers what the caches hold.
type feed interface {
	start(ctx context.Context, engines []*engine) error
	// changed is called for each chunk that enters or leaves a cache, and served after the changes that a prompt
	// caused.
	changed(e *engine, change mpmodel.Change)
	served(e *engine, prompt mpmodel.Prompt)
	// deliver returns when the events for all changes so far have been written to the routers' sockets.
	deliver(ctx context.Context) error
	// replaced is called when an engine has a new cache, and perhaps a new pod.
	replaced(ctx context.Context, e *engine) error
}

// noFeed is the feed of a router that uses no KV events.
type noFeed struct{}

func (noFeed) start(context.Context, []*engine) error  { return nil }
func (noFeed) changed(*engine, mpmodel.Change)         {}
func (noFeed) served(*engine, mpmodel.Prompt)          {}
func (noFeed) deliver(context.Context) error           { return nil }
func (noFeed) replaced(context.Context, *engine) error { return nil }

// engineFeed publishes the engines' own KV events, which cover L1 but not L2. It also announces the chunks that a
// server has read from L2. LMCache's connector omits some of those, but a real engine would report them from its GPU
// cache.
type engineFeed struct {
	// outbound is set if all engines publish on one connection to the router, as they can for llm-d.
	outbound bool
	streams  []engineStream
}

type engineStream struct {
	engine  *engine
	added   map[string]bool // by the prompt that is being served
	pending []kvevents.Event
	seq     int64
}

func (f *engineFeed) start(_ context.Context, engines []*engine) error {
	for _, e := range engines {
		f.streams = append(f.streams, engineStream{engine: e, added: map[string]bool{}})
	}
	return nil
}

func (f *engineFeed) changed(e *engine, change mpmodel.Change) {
	s := &f.streams[e.index]
	switch {
	case change.Tier != mpmodel.L1:
	case change.Added:
		s.added[change.Hash] = true
	case s.added[change.Hash]:
		delete(s.added, change.Hash)
	default:
		s.append(kvevents.Event{Kind: kvevents.Removed}, mpmodel.Chunk{Hash: change.Hash})
	}
}

func (f *engineFeed) served(e *engine, prompt mpmodel.Prompt) {
	s := &f.streams[e.index]
	for i, chunk := range prompt.Chunks {
		if s.added[chunk.Hash] {
			stored := kvevents.Event{Kind: kvevents.Stored, BlockSize: chunkSize, HasParent: i > 0}
			if stored.HasParent {
				stored.Parent = blockHash(prompt.Chunks[i-1])
			}
			s.append(stored, chunk)
		}
	}
	clear(s.added)
}

// append adds a chunk to the last event if it continues that event, and otherwise to a new one.
func (s *engineStream) append(event kvevents.Event, chunk mpmodel.Chunk) {
	continues := false
	if len(s.pending) > 0 {
		last := &s.pending[len(s.pending)-1]
		continues = last.Kind == event.Kind &&
			(event.Kind == kvevents.Removed || event.Parent == last.Hashes[len(last.Hashes)-1])
	}
	if !continues {
		event.Medium = "CPU"
		s.pending = append(s.pending, event)
	}
	last := &s.pending[len(s.pending)-1]
	last.Hashes = append(last.Hashes, blockHash(chunk))
	last.Tokens = append(last.Tokens, chunk.Tokens...)
}

func blockHash(chunk mpmodel.Chunk) uint64 { return binary.BigEndian.Uint64([]byte(chunk.Hash)) }

func (f *engineFeed) deliver(context.Context) error {
	for i := range f.streams {
		s := &f.streams[i]
		if len(s.pending) == 0 {
			continue
		}
		payload := kvevents.AppendBatch(nil, 0, s.pending, kvevents.Maps)
		name := "" // vllm-router silently ignores messages with a topic.
		if f.outbound {
			name = topic(s.engine.pod)
		}
		if err := s.engine.pod.events.send(kvevents.Message(name, s.seq, payload)); err != nil {
			return err
		}
		s.pending = s.pending[:0]
		s.seq++
	}
	return nil
}

func (f *engineFeed) replaced(ctx context.Context, e *engine) error {
	f.streams[e.index].seq = 0
	if f.outbound {
		return nil
	}
	return e.pod.events.restart(ctx)
}
