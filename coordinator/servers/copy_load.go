package servers

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// This file is the part of a load that runs on its own goroutine.

// maxParts is the highest number of requests into which the load of one prefix is split.
const maxParts = 32

// Parameters of prefetchTimeout.
const (
	// shortPrefetchTimeout is the minimum timeout of a prefetch for which another target is available. Model probes,
	// index repairs and LRU refreshes also use it.
	shortPrefetchTimeout = 10 * time.Second
	// shortTimeoutBytesPerSecond is the transfer rate that extends shortPrefetchTimeout for a large prefetch.
	shortTimeoutBytesPerSecond = 100 << 20
	// longPrefetchTimeout is the minimum timeout of a prefetch for which no other target is available.
	longPrefetchTimeout = 2 * time.Minute
	// longTimeoutBytesPerSecond is the transfer rate that extends longPrefetchTimeout for a large prefetch.
	longTimeoutBytesPerSecond = 10 << 20
)

// Reasons why a load fails, besides an *Error.
var (
	// errFoundNothing means that a prefetch ended without loading any chunk that the target lacked.
	errFoundNothing = errors.New("the prefetch found none of the missing chunks")
	// errFoundPart means that a prefetch loaded some, but not all, of the chunks that the target lacked.
	errFoundPart = errors.New("the prefetch found only some of the missing chunks")
	// errPrefetchTimeout means that a prefetch did not end within its timeout.
	errPrefetchTimeout = errors.New("the prefetch did not finish in time")
	// errStagingTimeout means that the drained server's prefetch from its own L2 into its L1 timed out.
	errStagingTimeout = errors.New("the drained server did not load the chunks from its L2 in time")
	// errNotReported means that a prefetch succeeded, but its store events did not arrive within eventReportTimeout.
	errNotReported = errors.New("the target did not report the chunks that it loaded")
	// errTargetLeft means that the server's registration ended or changed during a prefetch.
	errTargetLeft = errors.New("the target has left or restarted")
)

// load is one attempt of a drain or warm-up to copy one prompt prefix into one target's L1, with one or more
// prefetch requests.
type load struct {
	*prefix
	// hashes holds the hashes of all chunks of the prefix, in prompt order.
	hashes []string
	// tokens holds the token IDs of the entire prefix. handleFinished clears it to free memory.
	tokens []int64
	// source is the server that is being drained. In a warm-up it is the warmed server, and is not used.
	source directory.Server

	// target is the server that prefetches the prefix.
	target *target
	// presentChunks is the number of leading chunks of the prefix that are already in the target's L1.
	presentChunks int
	// transferBytes is the estimated size of the chunks that the target lacks.
	transferBytes int64
	// hasAlternative is true if another target could take the prefix.
	hasAlternative bool
	// absentBefore lists the wanted chunks that the target lacked when the load started.
	absentBefore map[*wantedChunk]bool
	// probeModel is true if a load that finds nothing should repeat the prefetch on the drained server, which has
	// the prefix in L1. If that also finds nothing, LMCache cannot prefetch the model.
	probeModel bool

	// err is the reason why the load failed, or nil. The load's goroutine sets err, modelProbed and
	// modelUnsupported.
	err error
	// modelProbed is true if the test prefetch that probeModel requests returned a result.
	modelProbed bool
	// modelUnsupported is true if that test prefetch found no keys.
	modelUnsupported bool

	// finishedAt is the time at which the load began to wait for the target's report.
	finishedAt time.Time
	// cancelRepair ends the load's index repair. It is nil unless a repair has been started.
	cancelRepair context.CancelFunc
}

// prompt returns the load's prefix as chunk hashes, for lookups in the directory.
func (l *load) prompt() chunks.Prompt {
	return chunks.Prompt{
		Space:  l.last.Space,
		World:  l.last.worldSize,
		Width:  len(l.hashes[0]),
		Hashes: []byte(strings.Join(l.hashes, "")),
	}
}

// request returns the body of a prefetch request for the first chunkCount chunks of the load's prefix.
func (l *load) request(chunkCount int) Prompt {
	return Prompt{
		Model:     l.last.Model,
		WorldSize: int64(l.last.worldSize),
		Tokens:    l.tokens[:chunkCount*(len(l.tokens)/len(l.hashes))],
		Salt:      l.last.Salt,
		Tags:      l.last.Tags,
	}
}

// runLoad makes the target prefetch the load's prefix, and stores the outcome in l.err. If the target finds nothing
// and l.probeModel is set, it also tests on the drained server whether LMCache can prefetch the model. It runs on
// the load's own goroutine.
func (c *copier) runLoad(ctx context.Context, l *load) {
	l.err = c.transfer(ctx, l)
	if errors.Is(l.err, errFoundNothing) && l.probeModel {
		// LMCache finds nothing for a model that it cannot prefetch, not even on the server that has it.
		result, err := c.prefetch(ctx, l.source, l.request(len(l.hashes)), shortPrefetchTimeout)
		l.modelProbed = err == nil && !result.forgotten
		l.modelUnsupported = l.modelProbed && result.foundKeys == 0 && result.totalKeys > 0
	}
}

// transfer makes the target prefetch successively longer parts of the prefix, sized to respect the rate limit and
// the target's maxRequestBytes. If the load needs staging, the drained server prefetches each part from its own L2
// first. It returns nil once the target has the entire prefix, and stops at the first part that fails or is
// incomplete.
func (c *copier) transfer(ctx context.Context, l *load) error {
	partBytes := l.target.maxRequestBytes
	if limit := c.limiter.bytesPerSecond.Load(); limit > 0 {
		partBytes = min(partBytes, limit)
	}
	partChunks := max(int(min(partBytes/l.bytesPerChunk(), int64(len(l.hashes)))), len(l.hashes)/maxParts, 1)

	// A target that seems to have everything still gets one request, which proves that it does.
	for loaded := l.presentChunks; ; {
		end := min(loaded+partChunks, len(l.hashes))
		bytes := int64(end-loaded) * l.bytesPerChunk()
		if err := c.limiter.wait(ctx, bytes); err != nil {
			return err
		}
		if l.needsStaging {
			// Peers read only each other's L1. Chunks that staging misses will be missing at the target.
			_, err := c.prefetch(ctx, l.source, l.request(end), prefetchTimeout(bytes, false))
			if errors.Is(err, errPrefetchTimeout) {
				return errStagingTimeout
			}
		}
		result, err := c.prefetch(ctx, l.target.Server, l.request(end), prefetchTimeout(bytes, l.hasAlternative))
		switch {
		case err != nil:
			return err
		case !result.foundAll() && result.foundKeys*int64(end) <= result.totalKeys*int64(loaded):
			return errFoundNothing
		case !result.foundAll():
			return errFoundPart
		case end == len(l.hashes):
			return nil
		}
		loaded = end
	}
}

// prefetchTimeout returns the timeout for a prefetch that transfers the given number of bytes. The timeout grows
// with the size, up to one hour. It is shorter if hasAlternative is true, which means that another target could take
// the prefix.
func prefetchTimeout(bytes int64, hasAlternative bool) time.Duration {
	const longest = int64(time.Hour / time.Second)
	if hasAlternative {
		return max(shortPrefetchTimeout, time.Duration(min(bytes/shortTimeoutBytesPerSecond, longest))*time.Second)
	}
	return max(longPrefetchTimeout, time.Duration(min(bytes/longTimeoutBytesPerSecond, longest))*time.Second)
}

// prefetch sends one prefetch request to a server and polls until the prefetch ends or timeout passes. The more
// loads the job has in flight, the less often it polls. See awaitPrefetch for the errors.
func (c *copier) prefetch(ctx context.Context, server directory.Server, request Prompt,
	timeout time.Duration) (prefetchResult, error) {
	return c.awaitPrefetch(ctx, server, request, timeout, c.inFlight.Load)
}
