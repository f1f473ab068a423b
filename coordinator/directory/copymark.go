package directory

import (
	"encoding/json"
	"maps"
	"slices"
)

// CopyMark records that a server is being drained or warmed up, with the settings of that job. From format level 4 on,
// the mark is derived from a Job. A level 3 mark is stored as JSON in the server's metadata, and ends with the
// registration.
type CopyMark struct {
	// Event is the operation ID of the drain or warm-up. It is empty if the server has no mark.
	Event string `json:"event"`
	// Drain is true for a drain and false for a warm-up. A drained server receives no copies, even after the drain.
	Drain bool `json:"drain"`
	// Ended is true once the drain has finished.
	Ended bool `json:"ended,omitempty"`
	// Failed is true if the drain has finished without success.
	Failed bool `json:"failed,omitempty"`
	// Bytes is the job's rate limit in bytes per second, or 0 for no limit.
	Bytes int64 `json:"bytes"`
	// Requests is the maximum number of prefetch requests in flight.
	Requests int64 `json:"requests"`
	// Window selects the chunks to copy: those that were used within this many seconds.
	Window int64 `json:"window"`
}

// SetCopyMark is a compare-and-set of a server's level 3 mark. It applies if the server has the given registration ID,
// the server's current mark has the operation ID expectedID, and the new mark fits into MaxMetadata. A mark without an
// operation ID removes the current mark. SetCopyMark is idempotent, and reports whether the server now has the mark.
func (d *Directory) SetCopyMark(id string, registrationID uint64, expectedID string, mark CopyMark) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	server, registered := d.servers.get(id)
	if !registered || server.Lease != registrationID {
		return false
	}
	current := server.Registration.CopyMark() // Server.CopyMark depends on state that may not be replicated.
	if current.Event != expectedID {
		return current == mark
	}
	delete(d.detachedMarks, id)
	if current == mark {
		return true
	}

	metadata, fits := metadataWithCopyMark(server.Metadata, mark)
	if !fits {
		return false
	}
	updated := *server
	updated.Metadata = metadata
	d.servers.set(id, updated)
	d.invalidateCopyMarks()
	return true
}

// metadataWithCopyMark returns a copy of a server's metadata that holds the mark, or holds no mark if mark.Event is
// empty. fits is false if the mark would make the metadata exceed MaxMetadata.
func metadataWithCopyMark(metadata map[string]string, mark CopyMark) (updated map[string]string, fits bool) {
	updated = maps.Clone(metadata)
	delete(updated, annotationCopyMark)
	if mark.Event == "" {
		return updated, true
	}
	encoded, err := json.Marshal(mark)
	if err != nil {
		panic("bug: cannot encode a copy mark as JSON: " + err.Error())
	}
	if updated == nil {
		updated = map[string]string{}
	}
	updated[annotationCopyMark] = string(encoded)
	totalBytes := 0
	for name, value := range updated {
		totalBytes += len(name) + len(value)
	}
	return updated, totalBytes <= MaxMetadata
}

// CopyMark returns the level 3 mark in the registration's metadata, or the zero value if there is none.
// Directory.CopyMark also covers the jobs of format level 4.
func (r *Registration) CopyMark() CopyMark {
	encoded := r.Metadata[annotationCopyMark]
	if encoded == "" {
		return CopyMark{}
	}
	var mark CopyMark
	if err := json.Unmarshal([]byte(encoded), &mark); err != nil {
		return CopyMark{}
	}
	return mark
}

// removeLevel3Mark removes a server's level 3 mark, because a job replaces it. The caller holds d.mu.
func (d *Directory) removeLevel3Mark(id string) {
	delete(d.detachedMarks, id)
	if server, registered := d.servers.get(id); registered && server.Metadata[annotationCopyMark] != "" {
		updated := d.servers.edit(id)
		updated.Metadata = maps.Clone(server.Metadata)
		delete(updated.Metadata, annotationCopyMark)
	}
}

// detachedMark is the level 3 mark that a server had when its registration ended. If the same process registers again,
// as it does after a network partition, the leader resumes the drain or warm-up. Detached marks are not in snapshots,
// but every replica records them, so that a new leader has them too.
type detachedMark struct {
	mark        CopyMark
	incarnation int64 // the process that had the mark, or noIncarnation if the server had not reported
}

// detachCopyMark handles the end of a server's registration, which also ends the server's copy mark. A level 3 mark is
// kept as a detachedMark. The caller holds d.mu.
func (d *Directory) detachCopyMark(server *Server) {
	if d.jobs.markingJob(server.ID) != nil {
		d.invalidateCopyMarks() // The job's mark does not apply to another registration.
	}
	mark := server.CopyMark()
	if mark.Event == "" {
		return
	}
	d.invalidateCopyMarks()
	if d.detachedMarks == nil {
		d.detachedMarks = map[string]detachedMark{}
	}
	detached := detachedMark{mark: mark, incarnation: noIncarnation}
	if stream, found := d.streams.get(server.ID); found {
		detached.incarnation = stream.Incarnation
	}
	d.detachedMarks[server.ID] = detached
}

// pruneDetachedMarks removes the detached marks of servers that have restarted or are no longer tracked. The caller
// holds d.mu for writing.
func (d *Directory) pruneDetachedMarks() {
	maps.DeleteFunc(d.detachedMarks, func(id string, detached detachedMark) bool {
		if stream, found := d.streams.get(id); found {
			return stream.Incarnation != detached.incarnation
		}
		return !d.servers.has(id)
	})
}

// DetachedCopyMark returns the level 3 mark that a server had when its previous registration ended. The result is the
// zero value if there was none, or if the mark has been replaced or discarded since.
func (d *Directory) DetachedCopyMark(id string) CopyMark {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.detachedMarks[id].mark
}

// ResumableCopyMarks returns, by server ID, the detached level 3 marks of the servers that have registered again
// without a restart. The leader resumes those drains and warm-ups.
func (d *Directory) ResumableCopyMarks() map[string]CopyMark {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.pruneDetachedMarks()
	resumable := map[string]CopyMark{}
	for id, detached := range d.detachedMarks {
		stream, hasStream := d.streams.get(id)
		mayHaveRestarted := hasStream && d.streamMayBeOutdated(stream)
		if d.servers.has(id) && !mayHaveRestarted {
			resumable[id] = detached.mark
		}
	}
	return resumable
}

// invalidateCopyMarks invalidates the caches that depend on the servers' copy marks.
func (d *Directory) invalidateCopyMarks() {
	d.marksVersion.Add(1)
	d.membersVersion.Add(1)
}

// replicatedCopyMark returns a server's copy mark from the replicated state alone, so that applying an entry may depend
// on the result. The caller holds d.mu.
func (d *Directory) replicatedCopyMark(id string) CopyMark {
	server, registered := d.servers.get(id)
	if !registered {
		return CopyMark{}
	}
	if job := d.jobs.markingJob(id); job != nil && job.Server.RegistrationID == server.Lease {
		return job.copyMark()
	}
	return server.Registration.CopyMark()
}

// copyMarkCache caches the copy marks of all servers, so that lookups do not parse JSON.
type copyMarkCache struct {
	byServer map[string]CopyMark // server ID -> mark, only for the servers that have a mark
	version  uint64              // Directory.marksVersion for which the cache is valid
}

// copyMarksByServer returns the marks of all servers that have one, by server ID, and rebuilds the cache if necessary.
// The caller must not hold d.mu or modify the map.
func (d *Directory) copyMarksByServer() map[string]CopyMark {
	if cached := d.copyMarks.Load(); cached != nil && cached.version == d.marksVersion.Load() {
		return cached.byServer
	}
	d.mu.RLock()
	cache := &copyMarkCache{byServer: map[string]CopyMark{}, version: d.marksVersion.Load()}
	servers := d.servers.capture()
	for id := range d.jobs.marks {
		if mark := d.replicatedCopyMark(id); mark.Event != "" {
			cache.byServer[id] = mark
		}
	}
	d.mu.RUnlock()
	for server := range servers.each() {
		if mark := server.CopyMark(); mark.Event != "" && cache.byServer[server.ID].Event == "" {
			cache.byServer[server.ID] = mark
		}
	}
	d.copyMarks.Store(cache)
	return cache.byServer
}

// CopyMark returns the mark of a server's drain or warm-up. The mark's Event is empty if the server has none.
func (d *Directory) CopyMark(id string) CopyMark { return d.copyMarksByServer()[id] }

// MarkedServers returns the sorted IDs of the servers that have the mark of a drain or warm-up.
func (d *Directory) MarkedServers() []string { return slices.Sorted(maps.Keys(d.copyMarksByServer())) }

// Draining reports whether a server is being drained or has been drained. Such a server must receive no copies.
func (d *Directory) Draining(id string) bool { return d.CopyMark(id).Drain }
