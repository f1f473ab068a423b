package directory

import (
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// DrainAccount records what was at risk when a server began to drain. It lets any replica bring the result of a
// finished drain up to date, and a repeated drain continue it.
type DrainAccount struct {
	// Kept is false if the drain has no account. All other fields are then zero.
	Kept bool
	// Restart is true if the server will come back, so that the chunks in its own persistent L2 are not at risk.
	Restart bool
	// Bytes is the amount that was at risk.
	Bytes int64
	// Chunks holds the sorted 4-byte fingerprints of those chunks. A drain stores it with its result, unless there are
	// too many or it has inherited only their total from an earlier leader.
	Chunks string
	// WindowSeconds is the window with which Chunks was selected.
	WindowSeconds int64
	// StoredBytes is the amount that the server has stored since the drain finished. Apply counts it.
	StoredBytes int64
}

// countStoresAfterDrain adds an applied batch to the account of its server's finished drain. The caller holds d.mu.
func (d *Directory) countStoresAfterDrain(b *Batch) {
	if b.Type != Store {
		return
	}
	marking := d.jobs.markingJob(b.Instance)
	if marking == nil || marking.Running() || !marking.CopyProgress.Account.Kept {
		return
	}
	// The sum is only used as an upper bound, so it saturates if it gets too large or a store has an unknown size.
	const maxStoredBytes = 1 << 53
	j := *marking
	stored := &j.CopyProgress.Account.StoredBytes
	for _, run := range b.Runs {
		numChunks := len(run.Hashes) / b.Families[run.Family].Width
		keys := int64(numChunks * bits.OnesCount16(run.Ranks))
		roomPerKey := (maxStoredBytes - *stored) / max(keys, 1)
		if run.Size == chunks.SizeKept || run.Size > roomPerKey {
			*stored = maxStoredBytes
		} else {
			*stored += keys * run.Size
		}
	}
	d.jobs.put(j)
}
