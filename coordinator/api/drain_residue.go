package api

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/jobs"
	"github.com/kvctrl/kvctrl/registry"
)

// drainResidue is the unique data of a drained server that its drain's result does not account for.
type drainResidue struct {
	// NewBytes is by how much the unique data within the drain's window exceeds what the drain left uncopied. Engines
	// have stored it since, or its other copies have been lost. The server is no longer drained if it is positive.
	NewBytes int64 `json:"new_unique_bytes,omitempty"`
	// OutsideWindowBytes is the unique data that was last used before the drain's window.
	OutsideWindowBytes int64 `json:"outside_window_bytes,omitempty"`

	uniqueBytes int64 // all unique data, including what the drain left uncopied
}

// residueScan holds the residues of all drained servers, from one scan of the placement table. It is immutable.
type residueScan struct {
	drains    map[string]string // server ID -> operation ID of its drain
	byServer  map[string]drainResidue
	startedAt time.Time
}

// residueCache computes the residues of drained servers. Like a footprint, a scan is cached for about 100 times its
// cost.
//
// Concurrency: get and getCurrent may be called from any goroutine.
type residueCache struct {
	opts *Options
	// operation looks up the record of a drain.
	operation func(id string) (registry.Event, bool)

	scanning sync.Mutex
	last     atomic.Pointer[residueScan]
}

// maxVerdictAge is the age of the oldest scan from which a drained server may be declared safe to stop.
const maxVerdictAge = time.Second

// get returns the residue of each server whose drain has succeeded. The map must not be modified.
func (c *residueCache) get(ctx context.Context) map[string]drainResidue { return c.lookUp(ctx, false) }

// getCurrent is like get, but uses no scan that is older than maxVerdictAge, however large the table is.
func (c *residueCache) getCurrent(ctx context.Context) map[string]drainResidue {
	return c.lookUp(ctx, true)
}

func (c *residueCache) lookUp(ctx context.Context, current bool) map[string]drainResidue {
	dir := c.opts.Directory
	drains := map[string]string{}
	for _, id := range dir.MarkedServers() {
		if mark := dir.CopyMark(id); mark.Drain && mark.Ended && !mark.Failed {
			drains[id] = mark.Event
		}
	}
	if len(drains) == 0 || c.opts.Commander == nil {
		return nil
	}
	requestedAt := time.Now()
	ttl := time.Duration(float64(dir.Chunks().Bytes()) / tableBytesPerCacheSecond * float64(time.Second))
	if current {
		ttl = min(ttl, maxVerdictAge)
	}
	last := c.last.Load()
	sameDrains := last != nil && maps.Equal(last.drains, drains)
	switch {
	case sameDrains && requestedAt.Sub(last.startedAt) < ttl:
		return last.byServer
	case !sameDrains, current:
		c.scanning.Lock()
	case !c.scanning.TryLock():
		return last.byServer // The whole fleet polls GET /instances, and should not queue behind a scan.
	}
	defer c.scanning.Unlock()
	newer := c.last.Load()
	if newer != last && maps.Equal(newer.drains, drains) &&
		(!current || requestedAt.Sub(newer.startedAt) < maxVerdictAge) {
		return newer.byServer
	}
	scan := &residueScan{drains: drains, startedAt: time.Now()}
	scan.byServer = c.scan(ctx, drains)
	c.last.Store(scan)
	return scan.byServer
}

// scan compares the unique data of drained servers with the results of their drains. A copy on a server that has
// lost events counts, because the drain may have confirmed it. One on a drained or suspect server does not.
func (c *residueCache) scan(ctx context.Context, drains map[string]string) map[string]drainResidue {
	type tally struct{ windowMinutes, uncopied, inWindow, outside int64 }
	dir, now := c.opts.Directory, c.opts.Now()
	tallies := map[string]*tally{}
	for id, eventID := range drains {
		drain, known := c.operation(eventID)
		if !known {
			continue
		}
		start := time.UnixMicro(int64(drain.Created)).Add(-time.Duration(dir.CopyMark(id).Window) * time.Second)
		result := c.opts.Commander.Copied(ctx, &drain)
		t := &tally{windowMinutes: now.Unix()/60 - start.Unix()/60, uncopied: result.Left}
		for _, unsaved := range result.Unsaved {
			if unsaved.Reason != jobs.ReasonEvicted && unsaved.Reason != jobs.ReasonNotIndexed {
				t.uncopied += unsaved.Bytes
			}
		}
		tallies[id] = t
	}

	scope := dir.Scope(registry.Micros(now.UnixMicro()), 0)
	scope.WindowMinutes = math.MaxInt64
	for id, trust := range scope.Servers {
		if state := dir.Standing(id).State; state == directory.CopyConfirmed || state == directory.CopyUnproven {
			trust.Preference = 1 // The scan names such a server as the holder if there is one.
			scope.Servers[id] = trust
		}
	}
	servers := slices.Collect(maps.Keys(tallies))
	for id, chunk := range dir.Chunks().EachCandidate(servers, chunks.WithoutDurableCopy, scope) {
		switch t := tallies[id]; {
		case chunk.Holder != "" && scope.Servers[chunk.Holder].Preference > 0, jobs.IsPartial(dir, chunk.Hash):
		case chunk.Pinned || chunk.IdleMinutes <= t.windowMinutes:
			t.inWindow += chunk.Bytes()
		default:
			t.outside += chunk.Bytes()
		}
	}
	residues := map[string]drainResidue{}
	for id, t := range tallies {
		// A drain extends its window back for an idle server, so some of the uncopied bytes may be older.
		residues[id] = drainResidue{
			NewBytes:           max(t.inWindow-t.uncopied, 0),
			OutsideWindowBytes: max(t.outside-max(t.uncopied-t.inWindow, 0), 0),
			uniqueBytes:        t.inWindow + t.outside,
		}
	}
	return residues
}
