package repair

import (
	"bytes"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

const (
	// scanIdleFactor is the pause after a scan as a multiple of its duration, so scans use at most a fifth of a core.
	scanIdleFactor = 4
	// maxKeysPerScan limits the keys that one scan returns to one repair.
	maxKeysPerScan = 1 << 16
)

// indexedKey is a key that the index lists in one backend of a server's L1.
type indexedKey struct {
	chunks.Key
	backend string
}

// scanRequest asks for the keys in the index of one server's L1 that satisfy a predicate.
type scanRequest struct {
	server  string
	matches func(chunks.Key) bool
	found   []indexedKey
	done    func([]indexedKey)
}

// scan passes up to maxKeysPerScan matching keys to done. A scan reads the whole index, so one scan serves all repairs
// that are waiting.
func (p *planner) scan(server string, matches func(chunks.Key) bool, done func([]indexedKey)) {
	p.scans = append(p.scans, &scanRequest{server: server, matches: matches, done: done})
	if !p.scanning {
		p.scanning = true
		p.After(0, p.serveScans)
	}
}

func (p *planner) serveScans() {
	requests := p.scans
	p.scans = nil
	if p.scanning = len(requests) > 0; !p.scanning {
		return
	}
	byServer := make(map[string]*scanRequest, len(requests))
	servers := make(map[string]bool, len(requests))
	for _, request := range requests {
		byServer[request.server], servers[request.server] = request, true
	}
	p.Directory.Chunks().WalkL1(servers, func(holder *chunks.Holder, key chunks.Key) {
		request := byServer[holder.Instance]
		if len(request.found) < maxKeysPerScan && request.matches(key) {
			key.Hash = bytes.Clone(key.Hash)
			request.found = append(request.found, indexedKey{Key: key, backend: holder.Backend})
		}
	})
	// The time of the next step shows how long the scan has taken.
	began := p.Now()
	p.After(0, func() {
		p.After(scanIdleFactor*p.Since(began), p.serveScans)
		for _, request := range requests {
			request.done(request.found)
		}
	})
}
