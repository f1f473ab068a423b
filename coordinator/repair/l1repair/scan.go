package l1repair

import (
	"bytes"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/plan"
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
	done    plan.Mailbox[struct{}]
}

// scan returns up to maxKeysPerScan matching keys. A scan reads the whole index, so one scan serves all repairs that
// are waiting.
func (p *planner) scan(t *plan.Task, server string, matches func(chunks.Key) bool) []indexedKey {
	request := &scanRequest{server: server, matches: matches}
	p.scans = append(p.scans, request)
	if !p.scanner.Running() {
		p.scanner = p.Go(p.serveScans)
	}
	request.done.Receive(t)
	return request.found
}

// serveScans scans and pauses until no request is left.
func (p *planner) serveScans(t *plan.Task) {
	t.Sleep(0) // Other repairs may add their requests in this step.
	for len(p.scans) > 0 {
		requests := p.scans
		began := p.Now()
		p.scans = nil
		p.walkIndex(requests)
		t.Sleep(0) // The time of the next step shows how long the scan has taken.
		for _, request := range requests {
			request.done.Send(struct{}{})
		}
		t.Sleep(scanIdleFactor * p.Since(began))
	}
}

// walkIndex collects the keys for each request.
func (p *planner) walkIndex(requests []*scanRequest) {
	byServer := make(map[string]*scanRequest, len(requests))
	servers := make(map[string]bool, len(requests))
	for _, request := range requests {
		byServer[request.server] = request
		servers[request.server] = true
	}
	p.Directory.Chunks().WalkL1(servers, func(holder *chunks.Holder, key chunks.Key) {
		request := byServer[holder.Instance]
		if len(request.found) < maxKeysPerScan && request.matches(key) {
			key.Hash = bytes.Clone(key.Hash)
			request.found = append(request.found, indexedKey{Key: key, backend: holder.Backend})
		}
	})
}
