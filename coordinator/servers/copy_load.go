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

// A prefetch times out after a minimum time, or later if it has much to load. The job is impatient if
// another target can take the prefix.
const (
	impatientTimeout        = 10 * time.Second
	impatientBytesPerSecond = 100 << 20
	patientTimeout          = 2 * time.Minute
	patientBytesPerSecond   = 10 << 20
)

// Reasons why a load fails, besides an *Error.
var (
	errFoundNothing    = errors.New("the prefetch found none of the missing chunks")
	errFoundPart       = errors.New("the prefetch found only some of the missing chunks")
	errPrefetchTimeout = errors.New("the prefetch did not finish in time")
	errStagingTimeout  = errors.New("the drained server did not load the chunks from its L2 in time")
	errNotReported     = errors.New("the target did not report the chunks that it loaded")
	errTargetLeft      = errors.New("the target has left or restarted")
)

// load is the transfer of one prefix to one target.
type load struct {
	*prefix
	hashes []string // all chunks of the prefix
	tokens []int64
	source directory.Server // the job's server

	target        *target
	presentChunks int   // leading chunks that the target has already
	transferBytes int64 // estimated size of the other chunks
	// hasAlternative is true if another target could take the prefix.
	hasAlternative bool
	// absentBefore lists the wanted chunks that the target lacked when the load started.
	absentBefore map[*wantedChunk]bool
	// probeModel asks the load to find out, if it fails, whether LMCache can prefetch the model.
	probeModel bool

	// Results, which the load's goroutine sets.
	err              error
	modelProbed      bool
	modelUnsupported bool

	// finishedAt is the time at which the load began to wait for the target's report.
	finishedAt time.Time
	// cancelRepair ends the load's index repair. It is nil unless a repair has been started.
	cancelRepair context.CancelFunc
}

func (l *load) prompt() chunks.Prompt {
	return chunks.Prompt{
		Space:  l.last.Space,
		World:  l.last.worldSize,
		Width:  len(l.hashes[0]),
		Hashes: []byte(strings.Join(l.hashes, "")),
	}
}

// request returns the prefetch request for the first chunks of the prefix.
func (l *load) request(chunkCount int) Prompt {
	return Prompt{
		Model:     l.last.Model,
		WorldSize: int64(l.last.worldSize),
		Tokens:    l.tokens[:chunkCount*(len(l.tokens)/len(l.hashes))],
		Salt:      l.last.Salt,
		Tags:      l.last.Tags,
	}
}

// runLoad has the target load the prefix, and sets the load's results.
func (c *copier) runLoad(ctx context.Context, l *load) {
	l.err = c.transfer(ctx, l)
	if errors.Is(l.err, errFoundNothing) && l.probeModel {
		// LMCache finds nothing for a model that it cannot prefetch, not even on the server that has it.
		result, err := c.prefetch(ctx, l.source, l.request(len(l.hashes)), impatientTimeout)
		l.modelProbed = err == nil && !result.forgotten
		l.modelUnsupported = l.modelProbed && result.foundKeys == 0 && result.totalKeys > 0
	}
}

// transfer loads the prefix in parts that respect the rate limit and fit into the target's L1.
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

func prefetchTimeout(bytes int64, impatient bool) time.Duration {
	const longest = int64(time.Hour / time.Second)
	if impatient {
		return max(impatientTimeout, time.Duration(min(bytes/impatientBytesPerSecond, longest))*time.Second)
	}
	return max(patientTimeout, time.Duration(min(bytes/patientBytesPerSecond, longest))*time.Second)
}

// prefetch sends one prefetch request to a server and waits for its end.
func (c *copier) prefetch(ctx context.Context, server directory.Server, request Prompt,
	timeout time.Duration) (prefetchResult, error) {
	return c.awaitPrefetch(ctx, server, request, timeout, c.inFlight.Load)
}
