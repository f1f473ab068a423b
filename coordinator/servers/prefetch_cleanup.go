package servers

import (
	"context"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	cleanupInterval = time.Second
	// cleanupTTL is how long a prefetch that does not end is polled.
	cleanupTTL = 10 * time.Minute
	// maxCleanupQueue limits the prefetches that wait for their cleanup, and maxCleanupPolls the requests in flight.
	maxCleanupQueue = 4096
	maxCleanupPolls = 8
	// maxCleanupPollsPerRound limits the request rate if many prefetches hang.
	maxCleanupPollsPerRound = 256
)

// prefetchCleaner polls the prefetches whose result no caller waits for. An MP server keeps the record of a prefetch
// until the prefetch is polled after its end. The cleanup is best effort: the queue is only in this replica's memory.
//
// Concurrency: all methods may be called from any goroutine.
type prefetchCleaner struct {
	client  *Client
	servers serverFinder

	mu    sync.Mutex
	queue []unpolledPrefetch
}

type unpolledPrefetch struct {
	serverID  string
	requestID string
	expires   time.Time
}

// add schedules the cleanup of a prefetch that a server has accepted.
func (c *prefetchCleaner) add(serverID, requestID string) {
	if requestID == "" {
		return // The server has created no record.
	}
	c.enqueue(unpolledPrefetch{serverID: serverID, requestID: requestID, expires: time.Now().Add(cleanupTTL)})
}

func (c *prefetchCleaner) enqueue(prefetch unpolledPrefetch) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.queue) < maxCleanupQueue {
		c.queue = append(c.queue, prefetch)
	}
}

// dequeue removes and returns the prefetches of the next round.
func (c *prefetchCleaner) dequeue() []unpolledPrefetch {
	c.mu.Lock()
	defer c.mu.Unlock()
	round := slices.Clone(c.queue[:min(len(c.queue), maxCleanupPollsPerRound)])
	c.queue = slices.Delete(c.queue, 0, len(round))
	return round
}

// lead is a leader task. It polls each queued prefetch until the prefetch has ended.
func (c *prefetchCleaner) lead(ctx context.Context, _ uint64) error {
	for backoff.For(ctx, cleanupInterval) {
		var polls errgroup.Group
		polls.SetLimit(maxCleanupPolls)
		for _, prefetch := range c.dequeue() {
			polls.Go(func() error {
				c.poll(ctx, prefetch)
				return nil
			})
		}
		_ = polls.Wait() // The polls return no errors.
	}
	return nil
}

// poll requests the status of a prefetch, and queues the prefetch again unless it has ended.
func (c *prefetchCleaner) poll(ctx context.Context, prefetch unpolledPrefetch) {
	server, registered := c.servers.Server(prefetch.serverID)
	if !registered || time.Now().After(prefetch.expires) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	if _, ended := c.client.pollPrefetch(ctx, server, prefetch.requestID); !ended {
		c.enqueue(prefetch)
	}
}
