package directory

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// This file keeps released queries that kvctrl itself no longer uses.

// Text is a chunk with its packed token IDs, as Texts returns it. Callers must not modify it.
type Text = blend.Chunk

// Mark is the cursor of Texts: it records which chunks the caller has received. The zero value is the beginning.
type Mark struct {
	tableVersion uint64 // Directory.tableVersion
	generation   uint64 // number of the current generation, or the version of the prefix store
	chunksRead   int    // length of the current generation, or -1 for the prefix store
}

// Texts returns the chunks whose token IDs were added after the cursor since, in insertion order, and the next cursor.
// If reset is true, chunks have been dropped since the cursor, and pages holds all remaining chunks. A chunk may be
// returned more than once.
//
// Deprecated: after DropGenerations, any change makes Texts read the whole prefix store into memory. Read from
// Directory.Prefixes instead.
func (d *Directory) Texts(since Mark) (pages [][]Text, next Mark, reset bool) {
	if d.usesPrefixStore() {
		d.mu.RLock()
		next = Mark{tableVersion: d.tableVersion, generation: d.Prefixes().Version(), chunksRead: -1}
		d.mu.RUnlock()
		if next == since {
			return nil, next, false
		}
		return [][]Text{d.Prefixes().All()}, next, true
	}

	d.mu.RLock()
	defer d.mu.RUnlock()
	currentPages := d.generations.current.pages
	next = Mark{tableVersion: d.tableVersion, generation: d.generations.number}
	if n := len(currentPages); n > 0 {
		next.chunksRead = (n-1)*chunksPerPage + len(currentPages[n-1])
	}
	if since.tableVersion != next.tableVersion || since.generation != next.generation {
		return slices.Concat(d.generations.previous.pages, currentPages), next, true
	}
	if since.chunksRead == next.chunksRead {
		return nil, next, false
	}
	pages = slices.Clone(currentPages[since.chunksRead/chunksPerPage:])
	pages[0] = pages[0][since.chunksRead%chunksPerPage:]
	return pages, next, false
}

// Wanted returns a page of the chunks to copy for a server: for a drain, the chunks that only the server holds, and for
// a warm-up, the chunks that its L1 lacks. The page begins at the cursor from, and has at most limit rows that were
// used within the window before now.
//
// Deprecated: Wanted counts copies that are not confirmed. Use Scope and chunks.Table.Candidates.
func (d *Directory) Wanted(server string, drain bool, now registry.Micros, window time.Duration, from chunks.Rank,
	limit int) chunks.Shortage {
	servers := d.presentServers()
	maps.DeleteFunc(servers, func(id string, _ bool) bool {
		return drain && id != server && (d.Draining(id) || d.AwaitsReport(id))
	})
	nowMinute, windowMinutes := windowInMinutes(now, window)
	return d.Chunks().Wanted(server, drain,
		chunks.Look{Servers: servers, Now: nowMinute, Window: windowMinutes, From: from, Most: limit})
}
