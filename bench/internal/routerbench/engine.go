package main

import (
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/internal/sim/routing"
)

const model = "sim"

var modelEngine = mpmodel.Engine{Model: model, Ranks: 1}

// engine is a simulated engine with its MP server. It reads one prompt at a time from L2, and prefills one at a time.
// Decoding takes no capacity, and there is no GPU cache.
type engine struct {
	index       int
	chunkTokens int
	pod         *pod
	cache       *mpmodel.Server
	diskFreeAt  time.Duration
	queue       []*call // the first is being prefilled
}

// pod is the address of an engine, which a rollout may change.
type pod struct {
	engine  *engine
	address string
	// events is where the routers get this pod's KV events, if they get any.
	events *outlet
}

// newCache returns the cache of an MP server that keeps what it reads from L2 (--l2-prefetch-policy retain).
func newCache(index int, incarnation int64, e experiment, onChange func(mpmodel.Change)) *mpmodel.Server {
	config := mpmodel.Config{
		ID: fmt.Sprint("mp-", index), Incarnation: incarnation, ChunkSize: chunkSize,
		Engines: []mpmodel.Engine{modelEngine}, ObjectBytes: 1 << 20, L1Objects: l1Tokens / e.traffic.chunkTokens(),
		Watermark: routing.DefaultWatermark, EvictionRatio: routing.DefaultEvictionRatio, EvictionInterval: -1,
		RetainLookups: true, NoEvents: e.events != fromKVCtrl, OnChange: onChange,
	}
	if e.l2 {
		config.Adapter = "fs"
		config.L2Objects = l2Tokens / e.traffic.chunkTokens()
	}
	return mpmodel.New(time.Time{}, config)
}

// call is a request on its way through a router and an engine.
type call struct {
	request
	tokens []int64
	prompt mpmodel.Prompt
	sentAt time.Duration

	response     response
	cache        *mpmodel.Server // that did the lookup
	lookup       *mpmodel.Request
	hitTokens    int
	firstTokenAt time.Duration // 0 until the prefill has ended
	relayedToken bool          // the router has seen the first token
}

// admit looks a prompt up, and returns the time at which its cached prefix is in L1.
func (e *engine) admit(c *call, now time.Duration) time.Duration {
	c.cache = e.cache
	c.lookup = e.cache.Lookup(time.Time{}, c.prompt)
	c.hitTokens = c.lookup.HitChunks * e.chunkTokens
	fromDisk := (c.lookup.HitChunks - c.lookup.L1Chunks) * e.chunkTokens
	if fromDisk == 0 {
		return now
	}
	e.diskFreeAt = max(e.diskFreeAt, now) + time.Duration(fromDisk)*time.Second/diskSpeed
	return e.diskFreeAt
}

// beginPrefill returns how long the first call in the queue takes. It profits from what was stored while it waited.
func (e *engine) beginPrefill(now time.Duration) time.Duration {
	c := e.queue[0]
	if now > c.sentAt {
		held := e.cache.HeldChunks(time.Time{}, c.prompt, func(r mpmodel.Residency) bool { return r.L1 })
		c.hitTokens = max(c.hitTokens, held*e.chunkTokens)
	}
	return time.Duration(max(int(c.Length)-c.hitTokens, 1)) * time.Second / prefillSpeed
}

// endPrefill stores the prompt of the first call, and removes the call from the queue.
func (e *engine) endPrefill() {
	c := e.queue[0]
	e.queue = e.queue[1:]
	if c.cache == e.cache {
		c.lookup.Finish(time.Time{})
	} else { // A rollout loses no request.
		e.cache.Store(time.Time{}, c.prompt)
	}
}
