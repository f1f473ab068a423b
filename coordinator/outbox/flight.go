package outbox

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
)

const (
	// maxEntry is up to where parts are packed into one entry.
	maxEntry = fsm.MaxEntry - 64<<10
	maxParts = 512 // so many verdicts fit into a result

	// lanes is how many entries can be in flight: one is written while the next is on its way
	// to the leader. More would only make them smaller.
	lanes = 4
)

// flight is one entry on its way into the log.
type flight struct {
	parts   []part
	streams []*stream // whose parts they are
	began   time.Time
}

// Serve commits what is put until ctx ends. Then it accepts no more, and returns when the queue
// is empty, or after Options.DrainTimeout. What is left then is lost.
func (o *Outbox) Serve(ctx context.Context) error {
	commits, giveUp := context.WithCancel(context.WithoutCancel(ctx)) // they go on after ctx
	defer giveUp()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(o.opts.DrainTimeout, giveUp) })()
	o.Run(ctx, commits)
	return nil
}

// Run accepts until the first context ends, and commits until the queue is empty or the second one
// ends.
func (o *Outbox) Run(accepts, commits context.Context) {
	var all sync.WaitGroup
	for range lanes {
		all.Go(func() { // ends when the queue is closed and empty
			for f := o.take(); f != nil; f = o.take() {
				o.commit(commits, f.parts)
				o.land(f)
			}
		})
	}
	<-accepts.Done()
	o.mu.Lock()
	o.closed = true
	o.changed.Broadcast()
	o.mu.Unlock()
	all.Wait()
}

// take waits for work, and returns nil when there will be no more. An entry takes as much as
// fits of each stream that nothing is in flight of.
func (o *Outbox) take() *flight {
	o.mu.Lock()
	defer o.mu.Unlock()
	for len(o.ready) == 0 {
		if o.closed && len(o.streams) == 0 {
			return nil
		}
		o.changed.Wait()
	}
	f := &flight{began: time.Now()}
	for size := int64(0); len(o.ready) > 0; o.ready = o.ready[1:] {
		s, n := o.ready[0], 0
		for n < len(s.waiting) && len(f.parts) < maxParts && (size == 0 || size+s.waiting[n].size <= maxEntry) {
			f.parts = append(f.parts, s.waiting[n])
			size += s.waiting[n].size
			n++
		}
		if n == 0 {
			break
		}
		f.streams = append(f.streams, s)
		clear(s.waiting[:n])
		s.waiting, s.flying = s.waiting[n:], true
	}
	o.flights = append(o.flights, f)
	return f
}

// land lets the next parts of the same streams go.
func (o *Outbox) land(f *flight) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.flights = slices.DeleteFunc(o.flights, func(other *flight) bool { return other == f })
	for _, s := range f.streams {
		if s.flying = false; len(s.waiting) > 0 {
			o.ready = append(o.ready, s)
		} else {
			delete(o.streams, s.name)
		}
	}
	o.changed.Broadcast()
}

// commit brings parts into the log with one entry, and hands out the verdicts. If the log refuses
// it for good, each part gets an entry of its own, so that one that is unfit takes no others with it.
func (o *Outbox) commit(ctx context.Context, parts []part) {
	var entry []byte
	applied, err := cluster.Commit(ctx, func(ctx context.Context) (cluster.Applied, error) {
		if entry == nil {
			entry = o.encode(parts)
		}
		return o.opts.Log.Submit(ctx, entry)
	}, func(err error) {
		if errors.Is(err, cluster.ErrLevel) { // the next level may take less than the newest
			entry = nil
		}
		o.mu.Lock()
		defer o.mu.Unlock()
		o.counts.Retries++
		o.said.Log(o.opts.Logger.Warn, "retry", "cannot commit cache events; will retry",
			"batches", len(parts), "error", err)
	})
	verdicts := make([]directory.Verdict, len(parts))
	if err == nil {
		var all []directory.Verdict
		if all, err = coordinator.DecodeVerdicts(applied.Result); err == nil && copy(verdicts, all) != len(parts) {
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
	o.mu.Lock()
	defer o.mu.Unlock()
	for i, p := range parts {
		verdict := verdicts[i]
		switch {
		case err != nil:
			if p.of.err = err; !p.of.again {
				o.counts.Lost++
				o.said.Log(o.opts.Logger.Error, "lost", "cache events lost",
					"instance", p.Instance, "seq", p.Seq, "error", err)
			}
		case verdict == directory.Refused:
			o.said.Log(o.opts.Logger.Error, "refused",
				"cache events dropped: a limit of the replicated state was reached", "instance", p.Instance,
				"seq", p.Seq, "limit", o.opts.Directory.ExceededLimit(p.Instance))
		case verdict == directory.Duplicate && applied.Repeated: // an earlier attempt has applied it
			verdict = directory.Applied
		}
		o.bytes -= p.size
		r := p.of
		// A batch is rejected if any part is. Otherwise its verdict is that of its last part with a stream position.
		previous := r.Verdicts[p.nth]
		if verdict == directory.Refused ||
			!p.More && (previous == 0 || verdict == directory.Applied && previous != directory.Refused) {
			r.Verdicts[p.nth] = verdict
		}
		r.Index = max(r.Index, applied.Index)
		if r.left--; r.left == 0 {
			r.ended()
		}
	}
}
