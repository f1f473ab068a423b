package servers

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/internal/client"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

const (
	// cleanupPollTimeout limits one request for the status of a prefetch.
	cleanupPollTimeout = 5 * time.Second
	// cleanupInterval is the delay between two rounds in which the prefetchCleaner polls its queue.
	cleanupInterval = time.Second
	// cleanupTTL is how long the prefetchCleaner polls a prefetch that does not end, before dropping it.
	cleanupTTL = 10 * time.Minute
	// maxCleanupQueue limits the prefetches that wait for their cleanup. Further prefetches are dropped.
	maxCleanupQueue = 4096
	// maxCleanupsPerServer is one server's share of the queue.
	maxCleanupsPerServer = maxCleanupQueue / 4
	// maxCleanupPolls limits the status requests that the prefetchCleaner has in flight.
	maxCleanupPolls = 8
	// maxCleanupPollsPerRound limits the request rate if many prefetches hang.
	maxCleanupPollsPerRound = 256
)

// prefetchCleaner polls the prefetches whose result no caller waits for. An MP server keeps the record of a prefetch
// until the prefetch is polled after its end. The cleanup is best effort: the queue is only in this replica's memory.
//
// Concurrency: all methods may be called from any goroutine.
type prefetchCleaner struct {
	// client sends the status requests.
	client *Client
	// servers provides the current address of each server.
	servers serverFinder

	// mu guards queue.
	mu sync.Mutex
	// queue holds the prefetches to poll, in the order of polling.
	queue []unpolledPrefetch
}

// unpolledPrefetch is a prefetch that a server has accepted and whose result no caller waits for any more.
type unpolledPrefetch struct {
	// serverID is the ID of the server that runs the prefetch.
	serverID string
	// requestID is the ID that the server assigned to the prefetch.
	requestID string
	// expires is the time after which the cleaner stops polling the prefetch.
	expires time.Time
}

// add queues a prefetch that a server has accepted, to be polled until it ends or cleanupTTL passes. It does nothing
// if requestID is empty or the queue is full.
func (c *prefetchCleaner) add(serverID, requestID string) {
	if requestID == "" {
		return // The server has created no record.
	}
	c.enqueue(unpolledPrefetch{serverID: serverID, requestID: requestID, expires: time.Now().Add(cleanupTTL)})
}

// enqueue appends a prefetch to the queue, or drops it if the queue or its server's share is full.
func (c *prefetchCleaner) enqueue(prefetch unpolledPrefetch) {
	c.mu.Lock()
	defer c.mu.Unlock()
	ofServer := 0
	for _, queued := range c.queue {
		if queued.serverID == prefetch.serverID {
			ofServer++
		}
	}
	if len(c.queue) < maxCleanupQueue && ofServer < maxCleanupsPerServer {
		c.queue = append(c.queue, prefetch)
	}
}

// dequeue removes and returns up to maxCleanupPollsPerRound prefetches from the front of the queue.
func (c *prefetchCleaner) dequeue() []unpolledPrefetch {
	c.mu.Lock()
	defer c.mu.Unlock()
	round := slices.Clone(c.queue[:min(len(c.queue), maxCleanupPollsPerRound)])
	c.queue = slices.Delete(c.queue, 0, len(round))
	return round
}

// lead is the leader task of the cleaner. Every cleanupInterval, it dequeues a batch of prefetches and calls poll
// for each, at most maxCleanupPolls at a time. It runs until ctx ends.
func (c *prefetchCleaner) lead(ctx context.Context, _ uint64) error {
	for backoff.Sleep(ctx, cleanupInterval) {
		var hung sync.Map // IDs of the servers whose remaining polls wait for a later round
		var polls panics.Group
		polls.SetLimit(maxCleanupPolls)
		for _, prefetch := range c.dequeue() {
			polls.Go(func() {
				if _, skip := hung.Load(prefetch.serverID); skip {
					c.enqueue(prefetch)
				} else if timedOut := c.poll(ctx, prefetch); timedOut {
					hung.Store(prefetch.serverID, true)
				}
			})
		}
		polls.Wait()
	}
	return nil
}

// poll requests the status of one prefetch, which makes the server discard the record of a completed prefetch. It
// queues the prefetch again if it has not ended or the request fails. It drops the prefetch without a request if the
// server is no longer registered or cleanupTTL has passed.
func (c *prefetchCleaner) poll(ctx context.Context, prefetch unpolledPrefetch) (timedOut bool) {
	server, registered := c.servers.Server(prefetch.serverID)
	if !registered || time.Now().After(prefetch.expires) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, cleanupPollTimeout)
	defer cancel()
	if _, ended := client.Poll(ctx, c.client, server, prefetch.requestID); !ended {
		c.enqueue(prefetch)
	}
	return ctx.Err() != nil
}
