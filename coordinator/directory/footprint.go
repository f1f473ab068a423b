package directory

import (
	"maps"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// MaxWindow is the longest window of Worth.
const MaxWindow = chunks.MaxWindow * time.Minute

// Worth returns, by server ID, how many bytes each server holds of the chunks that were stored or read
// within a window, and how many of those have no confirmed copy elsewhere. It covers the servers that
// are registered or report events. See IndexState for how reliable each result is.
//
// Worth reads only the directory, so it cannot tell temporary copies from permanent ones.
func (d *Directory) Worth(now registry.Micros, window time.Duration) map[string]chunks.Worth {
	return d.Chunks().WorthIn(d.Scope(now, window))
}

// Scope returns the scope of a scan for the chunks that were used within a window, with the trust that
// each server and shared pool deserves.
//
// Ownership: the caller may modify the result.
func (d *Directory) Scope(now registry.Micros, window time.Duration) chunks.Scope {
	scope := chunks.Scope{Servers: map[string]chunks.Trust{}, DoubtfulPools: map[string]bool{}}
	scope.NowMinute, scope.WindowMinutes = minutes(now, min(window, MaxWindow))

	lostL2Events := map[string]bool{} // by server ID
	for _, loss := range d.Losses() {
		switch {
		case !loss.Certain:
		case loss.Instance == "":
			scope.DoubtfulPools[loss.Backend] = true
		default:
			lostL2Events[loss.Instance] = true
		}
	}
	for id := range d.presentServers() {
		state := d.Standing(id).State
		scope.Servers[id] = chunks.Trust{
			L1:    state == CopyConfirmed,
			L2:    (state == CopyConfirmed || state == CopyUnproven) && !lostL2Events[id],
			Shard: state == CopyShard,
		}
	}
	return scope
}

// Wanted returns, if leaves is set, the chunks that only a server holds, and otherwise the chunks that
// its L1 lacks. It returns at most a number of rows that were used within a window, from a cursor on.
//
// Deprecated: Wanted counts copies that are not confirmed. Use Scope and chunks.Table.Candidates.
func (d *Directory) Wanted(server string, leaves bool, now registry.Micros, window time.Duration, from chunks.Rank,
	most int) chunks.Shortage {
	servers := d.presentServers()
	maps.DeleteFunc(servers, func(id string, _ bool) bool {
		return leaves && id != server && (d.Draining(id) || d.Unheard(id))
	})
	minute, within := minutes(now, window)
	return d.Chunks().Wanted(server, leaves,
		chunks.Look{Servers: servers, Now: minute, Window: within, From: from, Most: most})
}

// minutes converts the end and the length of a window to the whole minutes that rows record.
func minutes(now registry.Micros, window time.Duration) (minute, within int64) {
	minute = int64(now) / 60e6
	return minute, minute - (int64(now)-window.Microseconds())/60e6
}

// presentServers returns the IDs of the servers that are registered or report events.
func (d *Directory) presentServers() map[string]bool {
	servers := maps.Clone(d.Members().IDs)
	for c := range listed(d, &d.streams).each() {
		if !c.Silent && !c.Left { // A server that has deregistered may still report its last writes.
			servers[c.Instance] = true
		}
	}
	return servers
}
