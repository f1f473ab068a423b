package reports

import (
	"maps"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

// repeatInterval is how often a tally that has not changed is passed on, in case a replica has missed it.
const repeatInterval = time.Minute

// comparer looks up the chunks that engines have just computed, and counts those that another engine holds. It has its
// own lock, so that cache events never wait for the ledger.
type comparer struct {
	mu      sync.Mutex
	engines map[string]*comparedEngine
}

// comparedEngine is an engine that has reported its kind.
type comparedEngine struct {
	run   uint64
	kind  string
	isNew bool
	heard time.Time
	tally *tally // nil unless it has recently recomputed something
}

// tally is what this replica has counted for one engine. The ledgers treat it like another run of that engine.
type tally struct {
	id                     uint64
	counts                 counts
	started, changed, sent time.Time
	isDue                  bool
}

// learn takes the kind of an engine from a report of its first rank.
func (c *comparer) learn(instance string, report pluginwire.Report, isNew bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.engines[instance]
	switch {
	case report.Kind != "" && e == nil:
		e = &comparedEngine{}
		c.engines[instance] = e
	case report.Kind == "" && (e == nil || e.run == report.Run): // A replica of 0.17 may have passed it on.
		return
	}
	e.run, e.kind, e.isNew, e.heard = report.Run, report.Kind, isNew, time.Now()
}

// kindOf returns "" if the kind of an engine is unknown.
func (c *comparer) kindOf(instance string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e := c.engines[instance]; e != nil {
		return e.kind
	}
	return ""
}

// compare counts the chunks of an engine's sample that another live engine of its kind holds.
func (c *comparer) compare(reg *registry.Registry, instance string, sample []pluginwire.SampledChunk) {
	c.mu.Lock()
	defer c.mu.Unlock()
	own := c.engines[instance]
	if own == nil || own.kind == "" {
		return
	}
	for _, chunk := range sample {
		var isHeld, isHeldByOld bool
		reg.VisitLiveHolders(registry.Key(chunk.Key), func(holder string) {
			if isHeldByOld {
				return
			}
			if other := c.engines[holder]; other != nil && other != own && other.kind == own.kind {
				isHeld, isHeldByOld = true, !other.isNew
			}
		})
		if isHeld {
			own.count(chunk, own.isNew || !isHeldByOld)
		}
	}
}

func (e *comparedEngine) count(chunk pluginwire.SampledChunk, involvesNew bool) {
	if e.tally == nil {
		e.tally = &tally{id: rand.Uint64(), started: time.Now()}
	}
	e.tally.isDue = true
	c, tokens := &e.tally.counts, uint64(chunk.Tokens)
	c.Recomputed += tokens
	if chunk.IsLost {
		return
	}
	c.Misrouted += tokens
	if involvesNew {
		c.NewMisrouted += tokens
	}
}

func (t *tally) read(instance string) reading {
	id := runID{WorkerRef: registry.WorkerRef{Instance: instance}, Run: t.id, IsTally: true}
	return reading{ID: id, Uptime: time.Since(t.started), Usage: t.counts}
}

// peek returns the tally of an engine, if it has one.
func (c *comparer) peek(instance string) []reading {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e := c.engines[instance]; e != nil && e.tally != nil {
		return []reading{e.tally.read(instance)}
	}
	return nil
}

// take returns the tallies that the ledgers should get now, and drops what is too old.
func (c *comparer) take() (due []reading) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(c.engines, func(_ string, e *comparedEngine) bool { return now.Sub(e.heard) > retention })
	for instance, e := range c.engines {
		t := e.tally
		switch {
		case t == nil:
			continue
		case t.isDue:
			t.changed, t.isDue = now, false
		case now.Sub(t.changed) > hitrate.Window:
			e.tally = nil
			continue
		case now.Sub(t.sent) < repeatInterval:
			continue
		}
		t.sent = now
		due = append(due, t.read(instance))
	}
	return due
}
