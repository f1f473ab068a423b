package coordinator

import (
	"context"

	"github.com/kvctrl/kvctrl/coordinator/erasure"
)

// addEraser adds the component that removes unused token IDs from this replica's files.
func (p *Plane) addEraser() {
	d := p.opts.Directory
	p.eraser = &erasure.Eraser{
		Node:      p.opts.Node,
		DataDir:   p.opts.DataDir,
		Requested: d.RequestedErasure,
		InUse:     func() bool { return d.ChunkSize() != 0 || d.PinRevision() != 0 || len(d.ActiveReporters()) > 0 },
		Forget:    func(ctx context.Context) error { return d.Prefixes().Erase(ctx, d.ChunksInUse()) },
		Scrub:     d.Prefixes().Scrub,
		Wipe:      d.Prefixes().Wipe,
		Logger:    p.opts.Logger.Named("erasure"),
	}
	p.serve(p.eraser.Serve)
	p.parts.PeerHandlers[erasure.PeerPath] = p.eraser
}

// BeforeBackup keeps the token IDs of deleted chunks out of a backup. The prefix store holds them for a grace period,
// and again after the replay of the log. Those that a queued report has omitted stay, unless a purge is waiting for
// this replica: once it has erased, the store no longer has the purged ones.
func (p *Plane) BeforeBackup(ctx context.Context) error {
	switch store := p.opts.Directory.Prefixes(); {
	case store.Stats().Chunks == 0:
		return nil
	case p.eraser.Pending():
		return p.eraser.Forget(ctx)
	default:
		return store.EraseUnlessOmitted(ctx, p.opts.Directory.ChunksInUse())
	}
}
