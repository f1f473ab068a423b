package client

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// An MP server keeps the record of a prefetch until someone polls it after its end. A Client therefore remembers each
// prefetch that it starts until it has seen that end, and CleanPrefetches polls those that no caller polls.

const (
	// CleanupInterval is the delay between two rounds of CleanPrefetches.
	CleanupInterval = time.Second
	// ResultTTL is how long the result of a prefetch is left to its caller, from the submission or the latest poll
	// through the same replica. It is the time after which LMCache's coordinator counts a prefetch as abandoned.
	ResultTTL = 10 * time.Minute

	// cleanupPollTimeout limits one request for the status of a prefetch.
	cleanupPollTimeout = 5 * time.Second
	// maxCleanupPolls limits the status requests that a round has in flight.
	maxCleanupPolls = 8
	// maxCleanupAttempts is how often the cleanup tries one prefetch, which takes about an hour.
	maxCleanupAttempts = 64
	// maxPendingRecords limits the results that are left to their callers. Beyond it, the oldest are polled early.
	maxPendingRecords = 100_000
	// maxRecords limits all remembered prefetches.
	maxRecords = maxPendingRecords + 20_000
)

// cleanupBackoff spaces the polls of a prefetch that does not end.
var cleanupBackoff = backoff.Exponential{Initial: CleanupInterval, Max: time.Minute}

// prefetchID identifies a prefetch by its server and the ID that the server has assigned.
type prefetchID struct{ server, request string }

// prefetchRecord is a prefetch of which a server may still have a record.
type prefetchRecord struct {
	// due is when the cleanup polls it next, and attempts how often it has tried.
	due      time.Time
	attempts int
}

// prefetchRecords holds the prefetches whose end this replica has not seen. It is safe for concurrent use.
type prefetchRecords struct {
	mu   sync.Mutex
	byID map[prefetchID]prefetchRecord
}

// schedule has the cleanup poll a prefetch after a delay. It ignores a new one if there are already maxRecords.
func (r *prefetchRecords) schedule(id prefetchID, delay time.Duration) {
	if id.request == "" {
		return // The server has created no record.
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, known := r.byID[id]; known || len(r.byID) < maxRecords {
		r.byID[id] = prefetchRecord{due: time.Now().Add(delay)}
	}
}

// polled forgets a prefetch that has ended. Otherwise it leaves the result to the caller for another ResultTTL,
// unless the cleanup has taken over.
func (r *prefetchRecords) polled(id prefetchID, ended bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch record, known := r.byID[id]; {
	case ended:
		delete(r.byID, id)
	case known && record.attempts == 0:
		r.byID[id] = prefetchRecord{due: time.Now().Add(ResultTTL)}
	}
}

// takeDue returns the prefetches to poll now, and schedules their next attempts.
func (r *prefetchRecords) takeDue() (due []prefetchID) {
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	cutoff := r.overflowCutoff()
	for id, record := range r.byID {
		overflows := record.attempts == 0 && !record.due.After(cutoff)
		if record.due.After(now) && !overflows {
			continue
		}
		due = append(due, id)
		record.attempts++
		record.due = now.Add(cleanupBackoff.Delay(record.attempts))
		r.byID[id] = record
		if record.attempts == maxCleanupAttempts {
			delete(r.byID, id)
		}
	}
	return due
}

// overflowCutoff returns the latest due time of the oldest pending records that exceed maxPendingRecords, or zero if
// there are none. The caller must hold r.mu.
func (r *prefetchRecords) overflowCutoff() time.Time {
	if len(r.byID) <= maxPendingRecords {
		return time.Time{}
	}
	dueTimes := make([]time.Time, 0, len(r.byID))
	for _, record := range r.byID {
		if record.attempts == 0 {
			dueTimes = append(dueTimes, record.due)
		}
	}
	excess := len(dueTimes) - maxPendingRecords
	if excess <= 0 {
		return time.Time{}
	}
	slices.SortFunc(dueTimes, time.Time.Compare)
	return dueTimes[excess-1]
}

// Abandon tells CleanPrefetches that no caller will ask for the result of a prefetch, so that it can poll at once.
func Abandon(c *Client, serverID, requestID string) {
	c.prefetches.schedule(prefetchID{server: serverID, request: requestID}, 0)
}

// CleanPrefetches polls the prefetches of c that were abandoned, or have not been polled for ResultTTL, until ctx
// ends. find returns the registration of a server. Several calls may run at once.
func CleanPrefetches(ctx context.Context, c *Client, find func(id string) (directory.Server, bool)) error {
	for backoff.Sleep(ctx, CleanupInterval) {
		var hung sync.Map // IDs of the servers whose remaining polls wait for their next attempt
		var polls panics.Group
		polls.SetLimit(maxCleanupPolls)
		for _, id := range c.prefetches.takeDue() {
			server, registered := find(id.server)
			if !registered { // It may have expired, and return with its records.
				continue
			}
			polls.Go(func() {
				if _, skip := hung.Load(id.server); skip {
					return
				}
				ctx, cancel := context.WithTimeout(ctx, cleanupPollTimeout)
				defer cancel()
				if _, ended := Poll(ctx, c, server, id.request); !ended && ctx.Err() != nil {
					hung.Store(id.server, true)
				}
			})
		}
		polls.Wait()
	}
	return nil
}
