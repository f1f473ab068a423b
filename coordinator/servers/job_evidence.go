package servers

import (
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// This file collects the evidence from which directory.Standing.Confirm decides whether a copy is
// confirmed.

// observedCopy is a copy of a chunk in a server's L1 that a job is watching, with the evidence of whether the copy
// is permanent. A server deletes a temporary copy as soon as an engine has read it, so a job must not rely on one.
type observedCopy struct {
	// server is the ID of the server that holds the copy.
	server string
	// since is when the observation began. A job discards the observedCopy if the server deletes the chunk.
	since time.Time
	// evidence is the input to directory.Standing.Confirm.
	evidence directory.Evidence
}

// observeCopy returns an observation, starting now, of a copy on a server. baseline is the server's latest count of
// temporary keys, or directory.UnknownCount.
func observeCopy(server string, baseline int64) *observedCopy {
	return &observedCopy{
		server:   server,
		since:    time.Now(),
		evidence: directory.Evidence{Baseline: baseline, FewestTemporary: directory.UnknownCount},
	}
}

// confirm updates the evidence with the copy's age and the server's lowest count of temporary keys since the
// observation began, and returns whether the copy is confirmed or why not. Samples newer than directory.ReportLag
// are ignored, because the matching delete events may not have arrived.
func (c *observedCopy) confirm(standing directory.Standing, samples temporarySamples,
	now time.Time) directory.CopyState {
	c.evidence.Age = now.Sub(c.since)
	if c.evidence.FewestTemporary != 0 {
		c.evidence.FewestTemporary = samples.fewest(c.since, now.Add(-directory.ReportLag))
	}
	return standing.Confirm(c.evidence)
}

// temporarySamples holds a server's recent counts of temporary copies, oldest first.
type temporarySamples []temporarySample

// temporarySample is one count of a server's temporary L1 keys, from GET /status.
type temporarySample struct {
	// requested and received are the local times at which the status request was sent and ended.
	requested, received time.Time
	// count is the number of temporary keys at some moment between those times.
	count int64
}

// maxSamples limits the samples that are kept for one server.
const maxSamples = 128

// add appends the count of temporary keys from status and returns the result, dropping the oldest samples beyond
// maxSamples. It returns s unchanged if status has no count.
func (s temporarySamples) add(status *serverStatus) temporarySamples {
	if status.temporaryKeys == directory.UnknownCount {
		return s
	}
	sample := temporarySample{requested: status.requested, received: status.received, count: status.temporaryKeys}
	return append(s[max(0, len(s)+1-maxSamples):], sample)
}

// fewest returns the lowest count among the samples that were requested at or after from and received at or before
// to. It returns directory.UnknownCount if there is no such sample.
func (s temporarySamples) fewest(from, to time.Time) int64 {
	fewest := int64(directory.UnknownCount)
	for _, sample := range s {
		within := !sample.requested.Before(from) && !sample.received.After(to)
		if within && (fewest == directory.UnknownCount || sample.count < fewest) {
			fewest = sample.count
		}
	}
	return fewest
}

// chunkName names a chunk with all of its ranks and object groups. The hash alone is not enough: models
// and tenants that share a prompt have the same hashes.
type chunkName struct {
	// space is the chunk's namespace: its model, cache salt and tags.
	space chunks.Space
	// hash is the chunk hash as raw bytes.
	hash string
}

// serverChunk identifies one server's copy of a chunk.
type serverChunk struct {
	// server is the ID of the server.
	server string
	chunkName
}

// deleteLog records which of some chunks were deleted from L1. Polling the directory would miss a
// temporary copy that is deleted and fetched again between two polls. It also records which of the chunks
// were added by an index repair.
//
// Concurrency: all methods may be called from any goroutine.
type deleteLog struct {
	// onlyServer is the one server of interest, or empty for all servers.
	onlyServer string

	// mu guards the maps below.
	mu sync.Mutex
	// watched is the set of chunks whose deletes and repairs are recorded.
	watched map[chunkName]bool
	// deleted is the set of copies that were deleted since the last call of take.
	deleted map[serverChunk]bool
	// repaired lists the copies that were indexed without a store event.
	repaired map[serverChunk]bool
}

var _ directory.RepairObserver = (*deleteLog)(nil)

// newDeleteLog returns a deleteLog for the server with ID onlyServer, or for all servers if onlyServer is empty. It
// records nothing until it is passed to Directory.ObserveDeletes and watch is called.
func newDeleteLog(onlyServer string) *deleteLog {
	return &deleteLog{
		onlyServer: onlyServer,
		watched:    map[chunkName]bool{},
		deleted:    map[serverChunk]bool{},
		repaired:   map[serverChunk]bool{},
	}
}

// watch replaces the set of chunks whose deletes are recorded. The log takes ownership of the map.
func (l *deleteLog) watch(watched map[chunkName]bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.watched = watched
	maps.DeleteFunc(l.repaired, func(chunk serverChunk, _ bool) bool { return !watched[chunk.chunkName] })
}

// Observes reports whether the log records the deletes of a server. It implements directory.DeleteObserver.
func (l *deleteLog) Observes(server string) bool { return l.onlyServer == "" || l.onlyServer == server }

// Deleted records that a server deleted a chunk from L1, if the chunk is watched. It implements
// directory.DeleteObserver.
func (l *deleteLog) Deleted(server string, space chunks.Space, hash []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.watched[chunkName{space: space, hash: string(hash)}] {
		l.deleted[serverChunk{server: server, chunkName: chunkName{space: space, hash: string(hash)}}] = true
	}
}

// Repaired records that an index repair added a server's copy of a chunk to the directory, if the chunk is watched.
// It implements directory.RepairObserver.
func (l *deleteLog) Repaired(server string, space chunks.Space, hash []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if name := (chunkName{space: space, hash: string(hash)}); l.watched[name] {
		l.repaired[serverChunk{server: server, chunkName: name}] = true
	}
}

// wasRepaired reports whether an index repair has added a copy. Such a copy may be older than the job's prefetch, and
// may therefore be temporary although the directory did not list it before.
func (l *deleteLog) wasRepaired(chunk serverChunk) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.repaired[chunk]
}

// take returns the set of copies that were deleted since the previous call, or nil if there are none, and clears the
// set.
func (l *deleteLog) take() map[serverChunk]bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.deleted) == 0 {
		return nil
	}
	deleted := l.deleted
	l.deleted = map[serverChunk]bool{}
	return deleted
}
