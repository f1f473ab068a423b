package directory

import (
	"encoding/json"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// Copying is what is being copied from a server that is to leave, or to a new one. It belongs to the server's
// registration, and ends with it.
type Copying struct {
	Event string `json:"event"` // of the command
	// Drain: others get what only this server has, and nobody is to use it for anything new, also when that is done.
	// Otherwise it gets what the fleet uses most.
	Drain bool `json:"drain"`
	// Ended: what could be copied from a server that is to leave is copied; Failed: nothing could.
	Ended  bool `json:"ended,omitempty"`
	Failed bool `json:"failed,omitempty"`
	// Limits: bytes a second (0: none), requests at a time, and how many seconds ago a chunk may have been used last.
	Bytes    int64 `json:"bytes"`
	Requests int64 `json:"requests"`
	Window   int64 `json:"window"`
}

// MaxMetadata bounds the metadata of a server with the notes in it, names and values together, in bytes.
const MaxMetadata = 64 << 10

// SetCopying changes what is copied for a server, if its registration has this lease and that of an event is noted
// there now: "" if nothing is. Without an event in x, nothing is afterwards. The same once more changes nothing. It
// reports whether x is noted, for which there has to be room in the metadata.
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
	d.noted.Add(1)
	return true
}

// Copying returns what is copied for a server; without an event, nothing is.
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
	x := s.Copying()
	if x.Event == "" {
		return
	}
	d.noted.Add(1)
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
		if c, reports := d.streams.get(id); d.servers.has(id) && !(reports && c.Renewed) {
			all[id] = note.Copying
		}
	}
	return all
}

// copyings is what is copied for all servers, after so many changes of that.
type copyings struct {
	of      map[string]Copying
	changes uint64
}

func (d *Directory) copyings() map[string]Copying {
	if now := d.copying.Load(); now != nil && now.changes == d.noted.Load() {
		return now.of
	}
	d.mu.RLock()
	now, servers := &copyings{map[string]Copying{}, d.noted.Load()}, d.servers.capture()
	d.mu.RUnlock()
	for s := range servers.each() {
		if x := s.Copying(); x.Event != "" {
			now.of[s.ID] = x
		}
	}
	d.copying.Store(now)
	return now.of
}

// AllCopying returns the servers for which something is copied, sorted. It takes next to no time if there are none.
func (d *Directory) AllCopying() []string { return slices.Sorted(maps.Keys(d.copyings())) }

// Draining reports whether a server is to leave, so that it gets nothing new.
func (d *Directory) Draining(id string) bool { return d.copyings()[id].Drain }

// MaxWindow is the longest window of Worth.
const MaxWindow = chunks.MaxWindow * time.Minute

// Worth returns, by id, what each server has of the chunks that were stored or read within a window until now, and how
// much of that nobody else has. The servers are those that are registered or report events. What others have left on
// their disks is of no use to anybody, so it does not count as a copy.
func (d *Directory) Worth(now registry.Micros, window time.Duration) map[string]chunks.Worth {
	minute, within := minutes(now, window)
	return d.Chunks().Worth(d.there(), minute, within)
}

// Wanted returns what would be lost if a server leaves, else what others have and it has not in its memory: at most so
// many parts of chunks that were used within a window, from a place on. What others have that are to leave, too, or
// have restarted and said nothing yet, would be lost all the same.
func (d *Directory) Wanted(server string, leaves bool, now registry.Micros, window time.Duration, from chunks.Rank,
	most int) chunks.Shortage {
	servers := d.there()
	maps.DeleteFunc(servers, func(id string, _ bool) bool {
		return leaves && id != server && (d.Draining(id) || d.Unheard(id))
	})
	minute, within := minutes(now, window)
	return d.Chunks().Wanted(server, leaves,
		chunks.Look{Servers: servers, Now: minute, Window: within, From: from, Most: most})
}

func minutes(now registry.Micros, window time.Duration) (minute, within int64) {
	minute = int64(now) / 60e6
	return minute, minute - (int64(now)-window.Microseconds())/60e6
}

// there returns the servers that are registered or report events.
func (d *Directory) there() map[string]bool {
	servers := maps.Clone(d.Members().IDs)
	for c := range listed(d, &d.streams).each() {
		if !c.Silent && !c.Left { // one that has left may still report what it wrote last
			servers[c.Instance] = true
		}
	}
	return servers
}
