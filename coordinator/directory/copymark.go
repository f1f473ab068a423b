package directory

import (
	"encoding/json"
	"maps"
	"slices"
)

// Copying is the mark that a drain or warm-up puts on its server. From format level 4 on, it is derived
// from a Job. Below that level it is JSON in the registration's metadata, and ends with the registration.
type Copying struct {
	// Event is the ID of the drain or warm-up. It is empty if the server has no mark.
	Event string `json:"event"`
	// Drain is true for a drain: the server receives no copies, also after the drain has ended.
	Drain bool `json:"drain"`
	// Ended is true once the drain has finished, and Failed if it has finished without success.
	Ended  bool `json:"ended,omitempty"`
	Failed bool `json:"failed,omitempty"`
	// Bytes, Requests and Window are the job's CopySpec: BytesPerSecond, MaxRequests and WindowSeconds.
	Bytes    int64 `json:"bytes"`
	Requests int64 `json:"requests"`
	Window   int64 `json:"window"`
}

// MaxMetadata bounds the metadata of a server with the notes in it, names and values together, in bytes.
const MaxMetadata = 64 << 10

// SetCopying is a compare-and-set of a server's level 3 mark. It applies if the server has the registration
// ID lease and its current mark has the event ID was. An x without an event ID removes the mark. It is
// idempotent, and reports whether x is now the mark; the mark must fit into the metadata.
func (d *Directory) SetCopying(id string, lease uint64, was string, x Copying) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	s, known := d.servers.get(id)
	if !known || s.Lease != lease {
		return false
	}
	now := s.Registration.Copying() // Server.Copying depends on a mark that may not be replicated.
	if now.Event == was {
		delete(d.dropped, id)
	}
	if now == x || now.Event != was {
		return now == x
	}
	changed := *s
	changed.Metadata = maps.Clone(s.Metadata)
	if delete(changed.Metadata, notedCopying); x.Event != "" {
		b, err := json.Marshal(x)
		if err != nil {
			panic("bug: JSON of a struct: " + err.Error())
		}
		if changed.Metadata == nil {
			changed.Metadata = map[string]string{}
		}
		changed.Metadata[notedCopying] = string(b)
		size := 0
		for name, value := range changed.Metadata {
			size += len(name) + len(value)
		}
		if size > MaxMetadata {
			return false
		}
	}
	d.servers.set(id, changed)
	d.marksChanged()
	return true
}

// Copying returns the registration's level 3 mark. Directory.Mark also covers the jobs of format level 4.
func (r *Registration) Copying() (x Copying) {
	if text := r.Metadata[notedCopying]; text != "" && json.Unmarshal([]byte(text), &x) != nil {
		return Copying{}
	}
	return x
}

// droppedNote is what was copied for a process of a server when its registration ended. It is no part of the state, but
// each replica keeps it, so that the next leader knows it, too. A restored snapshot has none.
type droppedNote struct {
	Copying
	incarnation int64
}

// dropNote is for a server that leaves or registers anew: what was copied for it is over, unless it was only cut off.
func (d *Directory) dropNote(s *Server) {
	if d.jobs.marking(s.ID) != nil {
		d.marksChanged() // The job's mark does not apply to another registration.
	}
	x := s.Copying()
	if x.Event == "" {
		return
	}
	d.marksChanged()
	if d.dropped == nil {
		d.dropped = map[string]droppedNote{}
	}
	note := droppedNote{x, -1}
	if c, ok := d.streams.get(s.ID); ok {
		note.incarnation = c.Incarnation
	}
	d.dropped[s.ID] = note
}

// pruneNotes forgets the dropped notes of processes that have ended, or are forgotten.
func (d *Directory) pruneNotes() {
	maps.DeleteFunc(d.dropped, func(id string, note droppedNote) bool {
		if c, ok := d.streams.get(id); ok {
			return c.Incarnation != note.incarnation
		}
		return !d.servers.has(id)
	})
}

// Dropped returns what was copied for a server when its registration ended, if that may be noted again.
func (d *Directory) Dropped(id string) Copying {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.dropped[id].Copying
}

// CutOff returns what was copied for servers that are registered anew, and have not restarted.
func (d *Directory) CutOff() map[string]Copying {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.pruneNotes()
	all := map[string]Copying{}
	for id, note := range d.dropped {
		if c, reports := d.streams.get(id); d.servers.has(id) && !(reports && d.awaitsReport(c)) {
			all[id] = note.Copying
		}
	}
	return all
}

// removeLevel3Mark removes a server's level 3 mark, because a job replaces it. The caller holds d.mu.
func (d *Directory) removeLevel3Mark(id string) {
	delete(d.dropped, id)
	if s, registered := d.servers.get(id); registered && s.Metadata[notedCopying] != "" {
		changed := d.servers.change(id)
		changed.Metadata = maps.Clone(s.Metadata)
		delete(changed.Metadata, notedCopying)
	}
}

// marksChanged invalidates the caches that depend on the servers' marks.
func (d *Directory) marksChanged() {
	d.noted.Add(1)
	d.joined.Add(1)
}

// markOf returns the mark of a server. It reads only replicated state. The caller holds d.mu.
func (d *Directory) markOf(id string) Copying {
	s, registered := d.servers.get(id)
	if !registered {
		return Copying{}
	}
	if j := d.jobs.marking(id); j != nil && j.Server.RegistrationID == s.Lease {
		return j.copying()
	}
	return s.Registration.Copying()
}

// copyings caches the marks of all servers.
type copyings struct {
	of      map[string]Copying // by server ID
	changes uint64             // value of Directory.noted for which the cache is valid
}

func (d *Directory) copyings() map[string]Copying {
	if cached := d.copying.Load(); cached != nil && cached.changes == d.noted.Load() {
		return cached.of
	}
	d.mu.RLock()
	current := &copyings{of: map[string]Copying{}, changes: d.noted.Load()}
	servers := d.servers.capture()
	for id := range d.jobs.marks {
		if mark := d.markOf(id); mark.Event != "" {
			current.of[id] = mark
		}
	}
	d.mu.RUnlock()
	for s := range servers.each() {
		if mark := s.Copying(); mark.Event != "" && current.of[s.ID].Event == "" {
			current.of[s.ID] = mark
		}
	}
	d.copying.Store(current)
	return current.of
}

// Mark returns the mark of a server's drain or warm-up. Its Event is empty if there is none.
func (d *Directory) Mark(id string) Copying { return d.copyings()[id] }

// AllCopying returns the sorted IDs of the servers that have a mark. It is cheap if there are none.
func (d *Directory) AllCopying() []string { return slices.Sorted(maps.Keys(d.copyings())) }

// Draining reports whether a server is being drained or has been, so that it receives no copies.
func (d *Directory) Draining(id string) bool { return d.Mark(id).Drain }
