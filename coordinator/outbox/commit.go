package outbox

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
)

const (
	// maxEntryBytes limits the total size of the parts in one entry.
	maxEntryBytes = fsm.MaxEntry - 64<<10
	// maxParts limits the number of parts in one entry, so that their verdicts fit into the entry's result.
	maxParts = 512

	// maxInFlight limits concurrent proposals. Pipelining lets one entry travel to the leader while another is written
	// to disk. A higher limit would only make the entries smaller.
	maxInFlight = 4
)

// proposal is one in-flight log entry.
type proposal struct {
	parts   []*part
	streams []*stream // the streams that the parts belong to
	started time.Time
}

// Serve commits queued batches until ctx ends. It then rejects new batches, and returns when the queue is empty or
// Options.DrainTimeout has passed. Batches that are still queued at the timeout are lost.
func (o *Outbox) Serve(ctx context.Context) error {
	commitCtx, cancelCommits := context.WithCancel(context.WithoutCancel(ctx)) // Commits outlive ctx.
	defer cancelCommits()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(o.opts.DrainTimeout, cancelCommits) })()
	o.Run(ctx, commitCtx)
	return nil
}

// Run is like Serve, but the caller controls both phases of the shutdown. The outbox accepts batches until acceptCtx
// ends, and commits batches until the queue is empty or commitCtx ends.
func (o *Outbox) Run(acceptCtx, commitCtx context.Context) {
	var workers sync.WaitGroup
	for range maxInFlight {
		workers.Go(func() { // ends when the queue is closed and empty
			for p := o.nextProposal(); p != nil; p = o.nextProposal() {
				o.commit(commitCtx, p.parts)
				o.finishProposal(p)
			}
		})
	}
	<-acceptCtx.Done()
	o.mu.Lock()
	o.closed = true
	o.changed.Broadcast()
	o.mu.Unlock()
	workers.Wait()
}

// nextProposal blocks until a stream is ready, and dequeues as many parts of the ready streams as fit into one entry.
// It returns nil when the outbox is closed and empty.
func (o *Outbox) nextProposal() *proposal {
	o.mu.Lock()
	defer o.mu.Unlock()
	for len(o.ready) == 0 {
		if o.closed && len(o.streams) == 0 {
			return nil
		}
		o.changed.Wait()
	}
	p := &proposal{started: time.Now()}
	for size := int64(0); len(o.ready) > 0; o.ready = o.ready[1:] {
		s := o.ready[0]
		n := 0
		for _, next := range s.waiting {
			fits := size == 0 || size+next.size <= maxEntryBytes // An entry always takes its first part.
			if !fits || len(p.parts) >= maxParts {
				break
			}
			p.parts = append(p.parts, next)
			size += next.size
			n++
		}
		if n == 0 {
			break
		}
		p.streams = append(p.streams, s)
		clear(s.waiting[:n])
		s.waiting = s.waiting[n:]
		s.inFlight = true
	}
	o.inFlight = append(o.inFlight, p)
	return p
}

// finishProposal removes a completed proposal, and makes its streams ready again if they have waiting parts.
func (o *Outbox) finishProposal(p *proposal) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.inFlight = slices.DeleteFunc(o.inFlight, func(other *proposal) bool { return other == p })
	for _, s := range p.streams {
		s.inFlight = false
		if len(s.waiting) > 0 {
			o.ready = append(o.ready, s)
		} else {
			delete(o.streams, s.name)
		}
	}
	o.changed.Broadcast()
}

// commit proposes the parts as one entry, and records the verdicts in the parts' requests. If the log rejects the entry
// permanently, commit proposes each part separately, so that one invalid part does not fail the others.
func (o *Outbox) commit(ctx context.Context, parts []*part) {
	applied, err := o.submit(ctx, parts)
	verdicts := make([]directory.Verdict, len(parts))
	if err == nil {
		var all []directory.Verdict
		if all, err = mpfsm.DecodeVerdicts(applied.Result); err == nil && copy(verdicts, all) != len(parts) {
			err = errors.New("bug: the number of results differs from the number of batches")
		}
	}
	switch {
	case err == nil:
	case ctx.Err() != nil:
		err = ErrClosed
	case len(parts) > 1 && !errors.Is(err, cluster.ErrStopped):
		for i := range parts {
			o.commit(ctx, parts[i:i+1])
		}
		return
	}
	o.recordOutcome(parts, verdicts, applied, err)
}

// submit sends the entry with the parts to the leader, and retries until it is applied or has failed permanently.
func (o *Outbox) submit(ctx context.Context, parts []*part) (cluster.Applied, error) {
	var entry []byte
	began := time.Now()
	attempt := func(ctx context.Context) (cluster.Applied, error) {
		if !o.opts.Clock.Synced() { // The entry's time decides which chunks count as recently used.
			return cluster.Applied{}, cluster.ErrNoLeader
		}
		if entry == nil {
			entry = o.encode(parts)
		}
		return o.opts.Log.Submit(ctx, entry)
	}
	onRetry := func(err error) {
		if errors.Is(err, cluster.ErrLevel) { // Encode again, for the cluster's current format level.
			entry = nil
		}
		o.mu.Lock()
		defer o.mu.Unlock()
		o.counts.Retries++
		if time.Since(began) >= loglimit.ElectionTime {
			o.logLimit.Log(o.opts.Logger.Warn, "retry", "cannot commit cache events; will retry",
				"batches", len(parts), "error", err)
		}
	}
	return cluster.Commit(ctx, attempt, onRetry)
}

// recordOutcome removes the parts of an entry from the queue, passes their verdicts or err to their requests, and
// completes each request that has no other parts left.
func (o *Outbox) recordOutcome(parts []*part, verdicts []directory.Verdict, applied cluster.Applied, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for i, p := range parts {
		verdict := verdicts[i]
		switch {
		case err != nil:
			p.request.err = err
			if !p.request.senderRetries {
				o.counts.Lost++
				o.logLimit.Log(o.opts.Logger.Error, "lost", "cache events lost",
					"instance", p.Instance, "seq", p.Seq, "error", err)
			}
		case verdict == directory.Rejected:
			o.logLimit.Log(o.opts.Logger.Error, "refused",
				"cache events dropped: a limit of the replicated state was reached", "instance", p.Instance,
				"seq", p.Seq, "limit", o.directory.ExceededLimit(p.Instance))
		case verdict == directory.Duplicate && applied.Repeated: // An earlier attempt applied the batch.
			verdict = directory.Applied
		}
		o.queuedBytes -= p.size
		r := p.request
		r.Verdicts[p.batchIndex] = p.mergeVerdict(r.Verdicts[p.batchIndex], verdict)
		r.Index = max(r.Index, applied.Index)
		r.pendingParts--
		if r.pendingParts == 0 {
			r.onDone()
		}
	}
}

// mergeVerdict returns the verdict of p's batch, given its verdict so far and that of p. The former is 0 if there is
// none yet.
func (p *part) mergeVerdict(ofBatch, ofPart directory.Verdict) directory.Verdict {
	switch {
	case ofBatch == directory.Rejected || ofPart == directory.Rejected:
		return directory.Rejected // A batch is rejected if any part is.
	case p.More:
		return ofBatch // Another part of the batch follows and decides.
	case ofBatch == 0 || ofPart == directory.Applied:
		return ofPart
	}
	return ofBatch
}
