package heal

import (
	"bytes"
	"context"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// scanIdleFactor is the pause after a scan of the index for L1 repairs, as a multiple of the scan's duration. Scans
	// thus use at most a fifth of one core.
	scanIdleFactor = 4
	// maxKeysPerScan is the maximum number of L1 keys that one scan of the index returns to one server's repair.
	maxKeysPerScan = 1 << 16
)

// l1Scanner finds keys that the index lists in an MP server's L1, so that a repair can remove those that are no longer
// resident. A scan reads the whole index, so one scan serves all repairs that are waiting.
//
// Concurrency: find may be called from any goroutine, but only once at a time for each server.
type l1Scanner struct {
	// directory provides the index that is scanned for L1 keys.
	directory l1Directory
	// requests passes the L1 repairs' requests for a scan of the index from find to run. It is unbuffered, so run
	// completes every request that was sent.
	requests chan *scanRequest
}

// indexedKey is a key that the index lists in one backend (storage medium) of an MP server's L1.
type indexedKey struct {
	// Key is the indexed key, with its own copy of the hash.
	chunks.Key
	// backend is the name of the L1 backend in which the index lists the key.
	backend string
}

// scanRequest asks the l1Scanner for the keys that the index lists in one server's L1 and that satisfy a predicate.
type scanRequest struct {
	// server is the ID of the MP server whose indexed L1 keys are scanned.
	server string
	// matches selects the indexed L1 keys to return. The scanner's goroutine calls it.
	matches func(chunks.Key) bool
	// found holds up to maxKeysPerScan of the server's indexed L1 keys for which matches returned true. The requester
	// may read it after done is closed.
	found []indexedKey
	// done is closed when the scan of the index has finished and found is complete.
	done chan struct{}
}

// newL1Scanner returns a scanner that searches d's index for the keys in MP servers' L1. Calls of find block until run
// is called.
func newL1Scanner(d l1Directory) *l1Scanner {
	return &l1Scanner{directory: d, requests: make(chan *scanRequest)}
}

// find waits for the next scan of the index, and returns up to maxKeysPerScan keys that the index lists in the server's
// L1 and for which matches returns true. matches runs on the scanner's goroutine, and only until find returns. find
// returns ctx's error if ctx ends before the scanner accepts the request.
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

// run serves the calls of find, which search the index for a server's L1 keys, until ctx ends. It serves all waiting
// requests with one scan, and then pauses for scanIdleFactor times the duration of the scan.
func (s *l1Scanner) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case first := <-s.requests:
			started := time.Now()
			s.scan(s.collectWaitingRequests(first))
			if !backoff.Sleep(ctx, scanIdleFactor*time.Since(started)) {
				return
			}
		}
	}
}

// collectWaitingRequests returns first and all further requests for a scan of the L1 index that can be received without
// blocking, keyed by server ID.
func (s *l1Scanner) collectWaitingRequests(first *scanRequest) map[string]*scanRequest {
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

// scan walks the index once, appends to each request's found field up to maxKeysPerScan keys that are indexed in its
// server's L1 and satisfy its predicate, and closes the requests' done channels. requests is keyed by server ID.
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
