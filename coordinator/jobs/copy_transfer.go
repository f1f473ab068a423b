package jobs

import (
	"errors"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file sends the prefetch requests of a load, one for each part of its prefix.

const (
	// maxParts is the most requests into which the rate limit and the size of L1 split one prefix. Each request carries
	// the token IDs from the start of the prompt.
	maxParts = 32

	// shortTimeoutBytesPerSecond extends shortPrefetchTimeout for a large prefetch that another target could take.
	shortTimeoutBytesPerSecond = 100 << 20
	// longPrefetchTimeout and longTimeoutBytesPerSecond apply if no other target is available.
	longPrefetchTimeout       = 2 * time.Minute
	longTimeoutBytesPerSecond = 10 << 20
)

// Reasons why a transfer fails, besides those of a prefetch.
var (
	errFoundNothing = errors.New("the prefetch found none of the missing chunks")
	errFoundPart    = errors.New("the prefetch found only some of the missing chunks")
	errNotStaged    = errors.New("the drained server did not load the chunks from its L2")
)

// part is what one request adds to a target: the chunks of a prefix from begin up to end.
type part struct {
	begin, end int
	bytes      int64
}

// transfer makes a load's target prefetch successively longer parts of the prefix, and returns the last result. The
// error is nil if the target has all chunks that it can load. A target that seems to have everything still gets one
// request, which proves that it does.
func (c *copier) transfer(t *plan.Task, l *load) (plan.PrefetchResult, error) {
	present := l.presentChunks
	for {
		p := c.awaitNextPart(t, l, present)
		if l.staging.isUsed {
			if result, err := c.stage(t, l, p); err != nil {
				return result, err
			}
		}
		began := c.Now()
		result, err := c.fetchPart(t, l, p)
		took := c.Since(began)
		missedChunks := errors.Is(err, errFoundNothing) || errors.Is(err, errFoundPart)

		switch {
		case err == nil:
			c.sizer.succeeded(l.target.RegistrationID, p.bytes, took)
			present = p.end
			if present == len(l.hashes) {
				return result, nil
			}
		case missedChunks && took >= slowFailure && p.end-p.begin > 1 && !l.staging.fellShort:
			c.sizer.failed(l.target.RegistrationID, p.bytes) // A smaller part may meet LMCache's deadline.
		case errors.Is(err, errPrefetchTimeout):
			c.sizer.failed(l.target.RegistrationID, p.bytes)
			return result, err
		default:
			return result, err
		}
	}
}

// repeatTransfer is like transfer, for a target that should have the prefix already. It stages nothing, and its
// duration says nothing about the link.
func (c *copier) repeatTransfer(t *plan.Task, l *load) (plan.PrefetchResult, error) {
	present := l.presentChunks
	for {
		p := c.awaitNextPart(t, l, present)
		if result, err := c.fetchPart(t, l, p); err != nil || p.end == len(l.hashes) {
			return result, err
		}
		present = p.end
	}
}

// awaitNextPart chooses the size of the part that starts at begin, and waits until the rate limits allow it.
func (c *copier) awaitNextPart(t *plan.Task, l *load, begin int) part {
	maxBytes := l.target.maxRequestBytes
	if limit := c.job.Copy.BytesPerSecond; limit > 0 {
		maxBytes = min(maxBytes, limit)
	}
	// Take as many chunks as these limits allow, or more if the prefix would otherwise need over maxParts requests.
	count := max(maxBytes/l.bytesPerChunk(), int64(len(l.hashes)/maxParts))
	// The size that fits into LMCache's deadline takes precedence, but a part has at least one chunk.
	count = max(min(count, c.sizer.size(l.target.RegistrationID)/l.bytesPerChunk()), 1)
	count = min(count, int64(len(l.hashes)-begin))
	p := part{begin: begin, end: begin + int(count), bytes: count * l.bytesPerChunk()}

	c.limiter.wait(t, p.bytes)
	l.target.pacer.wait(t, p.bytes)
	return p
}

// stage has the drained server load a part from its L2, because peers read only each other's L1.
func (c *copier) stage(t *plan.Task, l *load, p part) (plan.PrefetchResult, error) {
	result, err := c.prefetch(t, l.source, l.request(p.end), prefetchTimeout(p.bytes, false))
	if err != nil {
		c.handleStagingFailure(l, err)
		return result, errNotStaged
	}
	l.staging.fellShort = !result.Forgotten && !c.foundLoadable(l, p, result)
	return result, nil
}

// fetchPart has the target prefetch the prefix up to the end of a part. It fails if the target misses any chunk that it
// should be able to load.
func (c *copier) fetchPart(t *plan.Task, l *load, p part) (plan.PrefetchResult, error) {
	result, err := c.prefetch(t, l.target.Server, l.request(p.end), prefetchTimeout(p.bytes, l.hasAlternative))
	switch {
	case err != nil || c.foundLoadable(l, p, result):
		return result, err
	case result.FoundKeys*int64(p.end) <= result.TotalKeys*int64(p.begin):
		// The share of keys that were found is at most begin/end, which is what the target had before.
		return result, errFoundNothing
	}
	return result, errFoundPart
}

// foundLoadable reports whether a prefetch of a part has found all chunks that exist. LRU often evicts the
// beginning of a prompt first. The rest is still worth saving, because an engine recomputes only what is missing.
func (c *copier) foundLoadable(l *load, p part, result plan.PrefetchResult) bool {
	if result.FoundAll() || result.Forgotten {
		return result.FoundAll()
	}
	family := l.wanted[0].Family
	family.Group = 0
	var loadable int64
	for _, hash := range l.hashes[:p.end] {
		if c.loadable(l, family, hash) {
			loadable++
		}
	}
	// The share of keys that were found must be at least loadable/end.
	return result.FoundKeys*int64(p.end) >= result.TotalKeys*loadable
}

// loadable reports whether the directory lists a chunk in a place from which a load can get it.
func (c *copier) loadable(l *load, family chunks.Family, hash string) bool {
	var entry chunks.Entry
	canStage := l.staging.isUsed
	reachable := func(p chunks.Placement) bool {
		staged := canStage && p.Instance == l.source.ID
		return p.Tier == chunks.L1 || p.Shared || p.Instance == l.target.ID || staged
	}
	for _, key := range plan.AppendKeys(nil, family, []byte(hash), l.wanted[0].Ranks) {
		if !c.Directory.Chunks().Find(key, &entry) || !slices.ContainsFunc(entry.Placements, reachable) {
			return false
		}
	}
	return true
}

// prefetchTimeout returns the timeout of a prefetch. It grows with the size, up to an hour, and is shorter if another
// target could take the prefix.
func prefetchTimeout(bytes int64, hasAlternative bool) time.Duration {
	const longest = int64(time.Hour / time.Second)
	if hasAlternative {
		return max(shortPrefetchTimeout, time.Duration(min(bytes/shortTimeoutBytesPerSecond, longest))*time.Second)
	}
	return max(longPrefetchTimeout, time.Duration(min(bytes/longTimeoutBytesPerSecond, longest))*time.Second)
}
