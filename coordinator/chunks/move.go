package chunks

import (
	"cmp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// This file moves placements between L2 pools, and sums them up by writer.

// MovePlacements gives each L2 placement the writer that target returns. If a pool ends up with a key twice, the
// placement that has not moved stays. Only the table's writer may call MovePlacements.
//
// Cost: MovePlacements visits all rows, unless nothing moves.
func (t *Table) MovePlacements(target func(topology.Writer) topology.Writer) {
	t.move(func(h Holder) Holder {
		if h.Tier != L2 {
			return h
		}
		w := target(h.writer())
		h.Instance = w.Server
		h.Incarnation = w.Incarnation
		h.Backend = w.Backend
		h.Shared = w.Shared
		return h
	})
}

// EachUsage calls visit with the totals of each writer in each key family, in no particular order. It also visits L1,
// with an empty Writer.Backend. visit must not use the table.
func (t *Table) EachUsage(visit func(topology.Usage)) {
	t.forEachUsage(func(h *Holder, f *Family, sum totals) {
		visit(topology.Usage{Writer: h.writer(), Model: f.Model, Salt: f.Salt, Keys: sum.keys, Bytes: sum.bytes})
	})
}

func (h *Holder) writer() topology.Writer {
	if h.Tier != L2 {
		return topology.Writer{Server: h.Instance, Incarnation: h.Incarnation}
	}
	return topology.Writer{Server: h.Instance, Incarnation: h.Incarnation, Backend: h.Backend, Shared: h.Shared}
}

// BytesByWriter returns the size of each writer's L2 placements. Its cost is linear in the number of writers.
func (t *Table) BytesByWriter() map[topology.Writer]int64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	bytes := map[topology.Writer]int64{}
	for id := range t.holders.entries {
		holder := &t.holders.entries[id].value
		if holder.total.keys > 0 && holder.Tier == L2 && t.isVisible(uint32(id)) {
			bytes[holder.writer()] = holder.total.bytes
		}
	}
	return bytes
}

// MoveStorage moves all placements in the storage of one holder to another holder. Keys that both have keep the
// placement of the target. The times of last use do not change. Only the writer may call MoveStorage.
//
// Cost: MoveStorage visits all rows, unless the source is empty.
func (t *Table) MoveStorage(from, to Holder) {
	if from.storageKey() == to.storageKey() {
		return
	}
	t.move(func(h Holder) Holder {
		if h.storageKey() == from.storageKey() {
			return to
		}
		return h
	})
}

// move gives the placements of each holder to the holder that target returns, unless its storage already has the key.
func (t *Table) move(target func(Holder) Holder) {
	t.mu.Lock()
	defer t.mu.Unlock()
	targets := make([]uint32, len(t.holders.entries)) // by holder ID; 0 if the holder stays
	moves := false
	for id := range targets {
		holder := t.holders.entries[id].value
		if holder.total.keys == 0 || t.holderAttrs[id].dropped {
			continue
		}
		if to := target(*holder.Holder); to != *holder.Holder {
			targets[id] = t.internHolder(to)
			moves = true
		}
	}
	if !moves {
		return
	}

	var moved []rows.Record
	t.updateRows(func(rowNum uint32, row *rows.Row) {
		moved = moved[:0]
		for _, record := range t.rows.Records(row) {
			if id := record.Holder(); int(id) < len(targets) && targets[id] != 0 {
				moved = append(moved, record)
			}
		}
		if len(moved) == 0 {
			return
		}
		t.copyOnWrite(rowNum)
		t.purgeDeadRecords(rowNum)
		sum := t.rowSum(rowNum)
		for _, record := range moved {
			t.removeRanks(row, sum, t.holderAttrs[record.Holder()].storageID, record.Ranks(), noRecord)
		}
		slices.SortFunc(moved, t.comparePrecedence)
		for _, record := range moved {
			to := targets[record.Holder()]
			if ranks := record.Ranks() &^ t.ranksInStorage(row, t.holderAttrs[to].storageID); ranks != 0 {
				t.putRecord(row, sum, rows.NewRecord(to, record.Size(), ranks))
			}
		}
	})
	t.reclaimIDs()
	t.visibilityVersion++
}

// comparePrecedence orders the records that move into one storage, with those of newer processes first. The order of
// the records in a row differs between replicas, so it must not decide which placement survives.
func (t *Table) comparePrecedence(a, b rows.Record) int {
	x := t.holders.entries[a.Holder()].value.Holder
	y := t.holders.entries[b.Holder()].value.Holder
	return cmp.Or(cmp.Compare(y.Incarnation, x.Incarnation), strings.Compare(x.Instance, y.Instance),
		strings.Compare(x.Backend, y.Backend), strings.Compare(x.storageKey().instance, y.storageKey().instance))
}

// ranksInStorage returns the ranks of a row that have a placement in a storage.
func (t *Table) ranksInStorage(row *rows.Row, storageID uint32) (ranks uint16) {
	for _, record := range t.rows.Records(row) {
		if attrs := &t.holderAttrs[record.Holder()]; attrs.storageID == storageID && !attrs.dropped {
			ranks |= record.Ranks()
		}
	}
	return ranks
}
