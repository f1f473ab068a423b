package evict

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// Some keys leave the index without a report of their deletion, because the adapter sends none or because their files
// seem to be gone. If the store is really read-only, the next scan adds them again. The planner remembers a sample of
// such keys, and stops assuming anything about a pool once a scan has found them. Its keys then stay in the index until
// a report or another scan shows that they are gone.

// The size of a pool's sample, and the share of it that one request can replace.
const (
	maxSample     = 64
	samplePerCall = 16
)

// minFound is the number of sampled keys that scans must find before a pool's deletes count as ineffective.
const minFound = 4

// assumptions tracks the unreported deletes of one pool.
type assumptions struct {
	sample []sampledKey // oldest first
	// refuted is true if a scan has found the files. The deletes are then repeated after each pause.
	refuted bool
	pause   suspension
}

type sampledKey struct {
	chunks.Key
	// contradicts is true once the index has shown that refuted should change.
	contradicts bool
}

// isRefuted reports whether a pool's unreported deletes are known not to work.
func (p *planner) isRefuted(pool directory.Pool) bool {
	state := p.pools[pool]
	return state != nil && state.assumed.refuted
}

// recordAssumptions samples victims whose deletes no event will report.
func (p *planner) recordAssumptions(victims []victim) {
	var scratch chunks.Entry
	for _, deleted := range groupByPool(victims) {
		a := &p.poolState(deleted.pool).assumed
		stride := (len(deleted.keys) + samplePerCall - 1) / samplePerCall
		for i := 0; i < len(deleted.keys); i += stride {
			if key := deleted.keys[i]; a.refuted || !deleted.pool.Has(p.Directory.Chunks(), key, &scratch) {
				a.sample = append(a.sample, sampledKey{Key: key})
			}
		}
		a.sample = slices.Delete(a.sample, 0, max(len(a.sample)-maxSample, 0))
	}
}

// recordRetries pauses a refuted pool after its deletes have been repeated.
func (p *planner) recordRetries(victims []victim) {
	p.recordAssumptions(victims)
	p.recordFailure(ineffective, victims...)
	for _, v := range victims {
		if a := &p.poolState(v.pool).assumed; !a.pause.since.Equal(p.Now()) {
			a.pause = a.pause.extended(p.Now())
		}
		p.corrections = 0 // A scan may have removed the key since its delete, so the next pass must check it.
	}
}

// checkAssumptions compares the samples with the index after a repair has changed it. A few keys prove nothing, because
// a server may have stored them again without a report.
func (p *planner) checkAssumptions() {
	repairs := p.Directory.RepairState()
	if repairs.Added+repairs.Removed == p.corrections {
		return
	}
	p.corrections = repairs.Added + repairs.Removed
	var scratch chunks.Entry
	for pool, state := range p.pools {
		a := &state.assumed
		contradictions := 0
		for i := range a.sample {
			key := &a.sample[i]
			if p.contradicts(pool, key.Key, a.refuted, &scratch) {
				key.contradicts = true
			}
			if key.contradicts {
				contradictions++
			}
		}

		// The verdict is reversed if a quarter of the sample contradicts it. Refuting also takes minFound keys.
		needed := minFound
		if a.refuted {
			needed = 1
		}
		if contradictions >= needed && 4*contradictions >= len(a.sample) {
			*a = assumptions{refuted: !a.refuted}
		}
	}
}

// contradicts reports whether a deleted key speaks against the current verdict on its pool. If the deletes are refuted,
// that is a key that has left the index. Otherwise it is one that a scan has added again.
func (p *planner) contradicts(pool directory.Pool, key chunks.Key, refuted bool, scratch *chunks.Entry) bool {
	indexed := pool.Has(p.Directory.Chunks(), key, scratch)
	if refuted {
		return !indexed
	}
	return indexed && slices.ContainsFunc(scratch.Placements, func(found chunks.Placement) bool {
		return found.Tier == chunks.L2 && foundByScan(found) && directory.PoolOf(&found.Holder) == pool
	})
}

// foundByScan reports whether a scan has added a placement, rather than a server's cache event.
func foundByScan(p chunks.Placement) bool { return p.Incarnation == 0 }
