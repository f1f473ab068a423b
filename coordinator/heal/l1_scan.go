package heal

import (
	"bytes"
	"context"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// scanIdleFactor keeps the scanner below a fifth of one core.
	scanIdleFactor = 4
	// maxKeysPerScan limits the result of one scan for one server.
	maxKeysPerScan = 1 << 16
)

// l1Scanner finds keys that the index lists in a server's L1. A scan reads the whole table, so one scan
// serves all repairs that are waiting.
//
// Concurrency: find may be called from any goroutine, but only once at a time for each server.
type l1Scanner struct {
	directory l1Directory
	requests  chan *scanRequest
}

// indexedKey is a key that the index lists in one L1 backend.
type indexedKey struct {
	chunks.Key
	backend string
}

type scanRequest struct {
	server  string
	matches func(chunks.Key) bool
	found   []indexedKey
	done    chan struct{}
}

func newL1Scanner(d l1Directory) *l1Scanner {
	return &l1Scanner{directory: d, requests: make(chan *scanRequest)}
}

// find returns up to maxKeysPerScan matching keys of a server. matches is called only until find returns.
func (s *l1Scanner) find(ctx context.Context, server string, matches func(chunks.Key) bool) ([]indexedKey, error) {
	request := &scanRequest{server: server, matches: matches, done: make(chan struct{})}
	select {
	case s.requests <- request:
		<-request.done
		return request.found, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// run serves requests until ctx ends.
func (s *l1Scanner) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case first := <-s.requests:
			started := time.Now()
			s.scan(s.withWaiting(first))
			if !backoff.Sleep(ctx, scanIdleFactor*time.Since(started)) {
				return
			}
		}
	}
}

// withWaiting returns a request and all others that are waiting, by server.
func (s *l1Scanner) withWaiting(first *scanRequest) map[string]*scanRequest {
	requests := map[string]*scanRequest{first.server: first}
	for {
		select {
		case next := <-s.requests:
			requests[next.server] = next
		default:
			return requests
		}
	}
}

func (s *l1Scanner) scan(requests map[string]*scanRequest) {
	servers := make(map[string]bool, len(requests))
	for server := range requests {
		servers[server] = true
	}
	s.directory.Chunks().WalkL1(servers, func(holder *chunks.Holder, key chunks.Key) {
		request := requests[holder.Instance]
		if len(request.found) < maxKeysPerScan && request.matches(key) {
			key.Hash = bytes.Clone(key.Hash)
			request.found = append(request.found, indexedKey{Key: key, backend: holder.Backend})
		}
	})
	for _, request := range requests {
		close(request.done)
	}
}
