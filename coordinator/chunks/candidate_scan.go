package chunks

import (
	"iter"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// EachCandidate yields the chunks in a scope that a selection picks for each of the given servers, with the server's
// ID. The order is the same for the same history of writes. The
// loop body runs without the table's lock, and the candidate is valid until the next iteration.
//
// Cost: EachCandidate reads all rows, without blocking the writer for long.
func (t *Table) EachCandidate(servers []string, selection Selection, scope Scope) iter.Seq2[string, *Candidate] {
	type selected struct {
		server string
		Candidate
	}
	return func(yield func(string, *Candidate) bool) {
		asked := make(map[string]bool, len(servers))
		for _, server := range servers {
			asked[server] = true
		}
		var batch []selected
		visit := func(scan *ownerScan, rowNum uint32, row *rows.Row) {
			first := len(batch)
			add := func(server string, self *ownerState) {
				if c := scan.selectFor(self, selection); c.Ranks != 0 {
					batch = append(batch, selected{server: server, Candidate: c})
				}
			}
			if selection == MissingInL1 { // This also selects chunks for servers that hold nothing of the row.
				for _, server := range servers {
					add(server, scan.ownerOf(server))
				}
			} else {
				for _, ownerID := range scan.rowOwners {
					if owner := &scan.owners[ownerID]; asked[owner.instance] {
						add(owner.instance, owner)
					}
				}
			}
			if len(batch) == first {
				return
			}
			hash := string(t.appendHash(nil, row, t.longHashes[rowNum]))
			pinned := scan.isPinned(rowNum, row)
			for i := first; i < len(batch); i++ {
				c := &batch[i].Candidate
				c.Family = t.families.entries[row.Family()].key
				c.Hash = hash
				c.Pinned = pinned
				c.Accesses = row.Accesses
				c.IdleMinutes = t.idleMinutes(row, scope.NowMinute)
			}
		}
		t.scanOwnersInBatches(scope, visit, func() bool {
			for i := range batch {
				if !yield(batch[i].server, &batch[i].Candidate) {
					return false
				}
			}
			batch = batch[:0]
			return true
		})
	}
}

// isSpare reports whether the fleet keeps the current row's chunk if the server self evicts it from L1. Of several L1
// copies, the one on the most preferred server is never spare, so that not all of them are given up.
func (s *ownerScan) isSpare(self *ownerState) bool {
	var kept uint16 // the ranks of which another owner keeps a confirmed copy
	for _, ownerID := range s.rowOwners {
		other := &s.owners[ownerID]
		if other == self {
			continue
		}
		if other.isPool() || other.isPreferredTo(self) || !self.trust.L1 {
			kept |= other.confirmedRanks()
		}
	}
	return !self.trust.Shard && self.ranks[L1]&^kept == 0
}

// isPreferredTo orders servers as keepers of a chunk. If their preferences are equal, the lower ID wins.
func (o *ownerState) isPreferredTo(other *ownerState) bool {
	if o.trust.Preference != other.trust.Preference {
		return o.trust.Preference > other.trust.Preference
	}
	return o.instance < other.instance
}
