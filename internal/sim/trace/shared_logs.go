package trace

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// period is the time from the first request of a file to its last.
type period struct {
	file, server int32
	start, end   time.Duration
}

// separateServers finds directories that hold the logs of several servers, as a shared volume does, and gives each of
// them its own entry in Trace.Servers. A server writes one file at a time, so files that overlap in time belong to
// different servers. The rows are sorted by time.
func (r *reader) separateServers() {
	if r.kind != lookupLog {
		return
	}
	periods := slices.Repeat([]period{{file: -1}}, len(r.files))
	for i := range r.rows {
		at := &r.rows[i]
		if periods[at.file].file < 0 {
			periods[at.file] = period{file: at.file, server: at.Server, start: at.Arrival}
		}
		periods[at.file].end = at.Arrival
	}
	periods = slices.DeleteFunc(periods, func(p period) bool { return p.file < 0 })
	slices.SortStableFunc(periods, func(a, b period) int { return cmp.Compare(a.start, b.start) })

	latest := make([][]period, len(r.trace.Servers)) // by directory: the last file of each of its servers so far
	serverOf := make([]int32, len(r.files))
	for _, p := range periods {
		directory := p.server
		if i := predecessor(latest[directory], p); i >= 0 {
			p.server = latest[directory][i].server
			latest[directory][i] = p
		} else {
			if n := len(latest[directory]); n > 0 {
				p.server = r.server(fmt.Sprintf("%s (server %d)", r.trace.Servers[directory], n+1))
			}
			latest[directory] = append(latest[directory], p)
		}
		serverOf[p.file] = p.server
	}
	for i := range r.rows {
		r.rows[i].Server = serverOf[r.rows[i].file]
	}
	for directory, servers := range latest {
		if len(servers) > 1 {
			r.notef("the files in %s overlap in time, so they count as the logs of %d servers; observed is reliable "+
				"only with one directory per server", r.trace.Servers[directory], len(servers))
		}
	}
}

// predecessor returns the index of the file that ended last before another one began, or -1 if all were still open.
func predecessor(files []period, next period) int {
	const tolerance = time.Second // Concurrent lookups are logged slightly out of order.
	best := -1
	for i, p := range files {
		if p.end <= next.start+tolerance && (best < 0 || p.end > files[best].end) {
			best = i
		}
	}
	return best
}
