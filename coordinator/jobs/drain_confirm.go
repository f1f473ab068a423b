package jobs

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file evaluates the copies that peers hold of the drained server's chunks.

// classify evaluates the copy of every tracked chunk, and begins to observe the copies that the scan has found. It
// returns the chunks without a usable copy.
func (d *drain) classify() (toLoad []*wantedChunk) {
	withoutHolder := d.omitted.bytes
	for w := range d.tracked() {
		d.confirmCopy(w)
		if w.lastPass != d.pass {
			d.findCopyOfDeparted(w)
			continue
		}
		if holder := d.peers[w.Holder]; holder != nil && d.prefersHolder(w, holder) {
			w.observe(chunkReported, observeCopy(w.Holder, holder.status.TemporaryKeys, d.Now()))
			d.confirmCopy(w)
		}
		if w.Holder == "" {
			w.credit = max(w.credit, creditDue)
			withoutHolder = addBytes(withoutHolder, w.Bytes())
		}
		if w.copy == nil {
			toLoad = append(toLoad, w)
		}
		if !w.entered {
			d.enterChunk(w)
		}
	}
	if d.pass == 1 {
		d.inherit(withoutHolder)
	}
	return toLoad
}

// prefersHolder reports whether the drain should rely on the copy that the scan has found on holder. It does unless it
// already observes a copy that is confirmed, or no harder to confirm.
func (d *drain) prefersHolder(w *wantedChunk, holder *peer) bool {
	if w.copy == nil {
		return true
	}
	if w.state == chunkConfirmed || holder.standing.State != directory.CopyConfirmed {
		return false
	}
	observed := d.peers[w.copy.server]
	// A server without temporary keys can confirm its copy at once.
	easierToConfirm := holder.status.TemporaryKeys == 0 && observed.status.TemporaryKeys != 0
	return observed.delayed || easierToConfirm
}

// confirmCopy updates a chunk's state from the evidence about its copy. A copy that cannot become confirmed is
// forgotten, so that the chunk is loaded again.
func (d *drain) confirmCopy(w *wantedChunk) {
	if w.copy == nil {
		return
	}
	holder := d.peers[w.copy.server]
	if holder == nil || !d.inL1At(w.copy.server, w) {
		w.reset()
		return
	}
	if d.repaired[plan.Copy{Server: w.copy.server, Chunk: w.name()}] {
		w.copy.evidence.NewCopy = false
	}
	if !holder.current {
		d.deferConfirmation(w, holder)
		return
	}
	switch w.copy.confirm(holder.standing, d.samples[w.copy.server], d.Now().Add(-holder.delay)) {
	case directory.CopyConfirmed, directory.CopyPresumed:
		w.state = chunkConfirmed
		d.countCopied(w)
	case directory.CopyMaybeTemporary:
		w.state = chunkReported
	default:
		w.reset()
	}
}

// deferConfirmation handles a copy whose holder is not known to be current, and may have deleted it. The drain keeps
// observing the copy, unless it could not rely on it anyway, or can try another server instead of a delayed one.
func (d *drain) deferConfirmation(w *wantedChunk, holder *peer) {
	isTimely := func(t *target) bool { return t.available() && !t.delayed }
	switch {
	case !w.copy.isPresent(holder.standing):
		w.reset()
	case holder.delayed && !w.leftDelayedHolder && slices.ContainsFunc(d.targets, isTimely):
		w.leftDelayedHolder = true
		w.reset()
	default:
		w.state = chunkReported
	}
}

// confirmByTemporaryCount confirms copies that could still be temporary. A peer that reports n temporary keys cannot
// have more than n among these copies, so n keys stay unconfirmed on each peer, and the rest count as confirmed.
func (d *drain) confirmByTemporaryCount() {
	suspected := map[string]int64{} // server ID -> keys that stay unconfirmed
	// The job's own copies are the least likely to be temporary, so they are suspected last.
	for _, loadedByJob := range []bool{false, true} {
		for w := range d.tracked() {
			affectsResult := w.lastPass == d.pass || (w.seenAtRisk() && !w.durable)
			if !affectsResult || w.state != chunkReported || w.copy.evidence.NewCopy != loadedByJob {
				continue
			}
			holder := d.peers[w.copy.server]
			status := &holder.status
			countCoversCopy := status.TemporaryKeys != directory.UnknownCount && !status.Requested.Before(w.copy.since)
			if !holder.current || !countCoversCopy {
				continue
			}
			if suspected[w.copy.server] < status.TemporaryKeys {
				suspected[w.copy.server] += w.Keys()
			} else {
				w.state = chunkConfirmed
				d.countCopied(w)
			}
		}
	}
}
