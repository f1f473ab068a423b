package directory

import (
	"maps"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// MaxWindow is the longest window of Worth.
const MaxWindow = chunks.MaxWindow * time.Minute

// Worth returns, by id, what each server has of the chunks that were stored or read within a window until now, and how
// much of that nobody else has. The servers are those that are registered or report events. What others have left on
// their disks is of no use to anybody, so it does not count as a copy.
func (d *Directory) Worth(now registry.Micros, window time.Duration) map[string]chunks.Worth {
	minute, within := minutes(now, window)
	return d.Chunks().Worth(d.there(), minute, within)
}

// Wanted returns what would be lost if a server leaves, else what others have and it has not in its memory: at most so many
// parts of chunks that were used within a window, from a place on. What others have that are to leave, too, or have
// restarted and said nothing yet, would be lost all the same.
func (d *Directory) Wanted(server string, leaves bool, now registry.Micros, window time.Duration, from chunks.Rank, most int) chunks.Shortage {
	servers := d.there()
	maps.DeleteFunc(servers, func(id string, _ bool) bool { return leaves && id != server && (d.Draining(id) || d.Unheard(id)) })
	minute, within := minutes(now, window)
	return d.Chunks().Wanted(server, leaves, chunks.Look{Servers: servers, Now: minute, Window: within, From: from, Most: most})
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
