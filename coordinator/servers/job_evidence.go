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

// observedCopy is a copy of a chunk in a server's L1 that a job has been observing without interruption.
type observedCopy struct {
	server   string
	since    time.Time
	evidence directory.Evidence
}

// observeCopy begins to observe a copy now. baseline is the server's latest count of temporary copies.
func observeCopy(server string, baseline int64) *observedCopy {
	return &observedCopy{
		server:   server,
		since:    time.Now(),
		evidence: directory.Evidence{Baseline: baseline, FewestTemporary: directory.UnknownCount},
	}
}

// confirm updates the evidence from the server's samples, and returns the state of the copy.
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

type temporarySample struct {
	requested, received time.Time
	count               int64
}

// maxSamples limits the samples that are kept for one server.
const maxSamples = 128

// add returns the samples with the count from a status, if it has one.
func (s temporarySamples) add(status *serverStatus) temporarySamples {
	if status.temporaryKeys == directory.UnknownCount {
		return s
	}
	sample := temporarySample{requested: status.requested, received: status.received, count: status.temporaryKeys}
	return append(s[max(0, len(s)+1-maxSamples):], sample)
}

// fewest returns the lowest count that was sampled within a period, or directory.UnknownCount.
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
	space chunks.Space
	hash  string
}

// serverChunk names a chunk on one server.
type serverChunk struct {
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

	mu      sync.Mutex
	watched map[chunkName]bool
	deleted map[serverChunk]bool
	// repaired lists the copies that were indexed without a store event.
	repaired map[serverChunk]bool
}

var _ directory.RepairObserver = (*deleteLog)(nil)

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

// Observes is part of directory.DeleteObserver.
func (l *deleteLog) Observes(server string) bool { return l.onlyServer == "" || l.onlyServer == server }

// Deleted is part of directory.DeleteObserver.
func (l *deleteLog) Deleted(server string, space chunks.Space, hash []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.watched[chunkName{space: space, hash: string(hash)}] {
		l.deleted[serverChunk{server: server, chunkName: chunkName{space: space, hash: string(hash)}}] = true
	}
}

// Repaired is part of directory.RepairObserver.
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

// take returns the deletes since the previous call.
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
