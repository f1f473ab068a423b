package directory

import (
	"cmp"
	"fmt"
	"reflect"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file applies the entries that repair an incomplete L2 pool. The leader (package repair) has a server list the
// pool's keys, compares the list with the index, and commits the differences. A scan of a directory (kvctrld scan)
// commits the same entries. One pool is repaired at a time.

// RepairState holds the counters of losses and repairs since the cluster was created, and the current pool repair.
type RepairState struct {
	// Losses counts how often a pool has been marked as incomplete. It also orders losses relative to repairs.
	Losses uint64
	// Repairs counts the completed repairs of L1 caches and L2 pools.
	Repairs uint64
	// Added and Removed count the keys that repairs have added to the index and removed from it.
	Added, Removed uint64
	// Listing is the pool repair that is in progress, or else the most recent one.
	Listing Listing
}

// isInitial reports whether no loss or repair has ever been recorded.
func (s *RepairState) isInitial() bool { return reflect.ValueOf(*s).IsZero() }

// Listing is the replicated state of one pool repair, during which a server lists the pool's keys.
type Listing struct {
	// Term and Number identify the repair: the Raft term of its leader, and that leader's count of repairs.
	// A repair with a higher pair replaces this one.
	Term, Number uint64
	Pool
	// Seen is the value of RepairState.Losses when the repair began. The repair does not cover later losses.
	Seen uint64
	// Changed is the number of distinct chunks in the pool that events have stored or deleted since the repair began.
	Changed int64
	// Filter is a Bloom filter of the hashes of the changed chunks. It is nil once the repair has ended.
	Filter []byte
}

// inProgress reports whether the repair has begun and has not ended.
func (l *Listing) inProgress() bool { return l.Filter != nil }

// end ends the repair, whether or not it is complete.
func (l *Listing) end() { l.Filter = nil }

// RepairStep selects the effect of a Repair entry.
type RepairStep uint8

// The steps of a pool repair. The numbers are stored in log entries.
const (
	// Begin starts the repair of an incomplete pool, and ends any older repair.
	Begin RepairStep = 1
	// Add indexes keys that the server has listed and the index lacks.
	Add RepairStep = 2
	// Remove removes indexed keys that the server has not listed.
	Remove RepairStep = 3
	// Complete ends the repair after all keys were compared, and clears the pool's mark unless there was a newer loss.
	Complete RepairStep = 4
	// Abandon ends the repair and leaves the pool marked as incomplete.
	Abandon RepairStep = 5
	// Unlistable records that the pool's servers cannot list its keys. It needs no preceding Begin.
	Unlistable RepairStep = 6
)

// Repair is the log entry for one step of a pool repair.
type Repair struct {
	// Term and Number identify the repair to which the step belongs. See Listing.
	Term, Number uint64
	Pool
	Step RepairStep
	// Bits is the base-2 logarithm of the size of Listing.Filter in bits; see FilterBits. Only Begin uses it.
	Bits uint8
	// Server is the ID of the server that lists a shared pool. Only Add and Remove use it.
	Server string
	// Families and Runs name the keys to add or remove.
	Families []chunks.Family
	Runs     []chunks.Run
	// Scan is true for the steps of a scan, which need format level 5. A scan can begin on a pool that is not marked as
	// incomplete, and adds keys even if other pools have them.
	Scan bool
	// WrittenAt has the time at which the files of each run were written, and Now the time of the entry, in Unix
	// milliseconds of cluster time. Only the Add step of a scan uses them.
	WrittenAt []int64
	Now       int64
}

// Check returns an error if the entry is a Begin step with an unsupported filter size, or lacks times.
func (r *Repair) Check() error {
	if r.Step == Begin && (r.Bits < minFilterLog2 || r.Bits > maxFilterLog2) {
		return fmt.Errorf("a filter of 2^%d bits, want %d to %d", r.Bits, minFilterLog2, maxFilterLog2)
	}
	if r.Scan && r.Step == Add && len(r.WrittenAt) != len(r.Runs) {
		return fmt.Errorf("%d times for %d runs", len(r.WrittenAt), len(r.Runs))
	}
	return nil
}

// RepairResult is the result of a Repair entry.
type RepairResult struct {
	// Active is true if the repair is still in progress, and false if it has ended or a newer repair has replaced it.
	Active bool
	// Corrected is the number of keys that the entry added or removed.
	Corrected int64
	// Spared is the number of keys that the entry skipped, because events may have changed their chunks since the
	// repair began.
	Spared int64
	// Changed is the value of Listing.Changed after the entry.
	Changed int64
}

// Repair applies one step of a pool repair. A Begin step starts a repair, replacing any repair in progress, if the pool
// is marked incomplete and the step's term and number are newer than those of the last repair. An Unlistable step
// updates the pool's mark regardless of any repair (see markUnlistable). All other steps have no effect unless their
// term, number and pool match the repair in progress.
func (d *Directory) Repair(r *Repair) RepairResult {
	d.mu.Lock()
	defer d.mu.Unlock()
	if r.Step == Unlistable {
		d.markUnlistable(r.Pool)
		return RepairResult{}
	}

	listing := &d.repairs.Listing
	mark, incomplete := d.incompletePools.get(r.Pool)
	isNewer := r.Term > listing.Term || r.Term == listing.Term && r.Number > listing.Number
	if r.Step == Begin && isNewer && (incomplete || r.Scan) {
		*listing = Listing{
			Term:   r.Term,
			Number: r.Number,
			Pool:   r.Pool,
			Seen:   d.repairs.Losses,
			Filter: make([]byte, 1<<r.Bits/8),
		}
	}
	isCurrent := listing.Term == r.Term && listing.Number == r.Number && listing.Pool == r.Pool
	if !isCurrent || !listing.inProgress() {
		return RepairResult{}
	}

	var result RepairResult
	switch r.Step {
	case Add, Remove:
		result = d.applyCorrections(r)
	case Complete:
		d.repairs.Repairs++
		if incomplete && mark.Last <= listing.Seen { // The pool has had no loss since the repair began.
			d.incompletePools.remove(r.Pool)
		}
		if r.Scan && !d.incompletePools.has(r.Pool) {
			d.recordScan(r.Pool)
		}
		listing.end()
	case Abandon:
		listing.end()
	}
	result.Active = listing.inProgress()
	result.Changed = listing.Changed
	return result
}

// markUnlistable handles an incomplete pool whose servers cannot list it. The pool stays marked only if events were
// certainly lost: otherwise every such pool would be reported as incomplete forever. The caller holds d.mu.
func (d *Directory) markUnlistable(p Pool) {
	mark, incomplete := d.incompletePools.get(p)
	if !incomplete {
		return
	}
	if mark.Certain {
		d.incompletePools.edit(p).Unlistable = true
	} else {
		d.incompletePools.remove(p)
	}
}

// applyCorrections adds or removes the keys of an Add or Remove step, except for keys whose chunks events have changed
// since the repair began. If the added keys would exceed a limit, it ends the repair instead. The caller holds d.mu.
func (d *Directory) applyCorrections(r *Repair) RepairResult {
	var result RepairResult
	var entry chunks.Entry
	var corrections []chunks.Run // one key per run
	var writtenAt []int64        // of the corrections of a scan
	for i := range r.Runs {
		for key, run := range chunks.Keys(r.Families, r.Runs[i:i+1]) {
			indexed := r.Pool.Has(d.Chunks(), key, &entry)
			needsCorrection := indexed
			if r.Step == Add {
				needsCorrection = !indexed && (r.Scan || !r.Pool.IndexedElsewhere(&entry))
			}
			switch {
			case !needsCorrection:
			case d.repairs.Listing.mayHaveChanged(key.Hash):
				result.Spared++
			default:
				corrections = append(corrections, run)
				if r.Scan && r.Step == Add {
					writtenAt = append(writtenAt, r.WrittenAt[i])
				}
			}
		}
	}

	holder := r.Pool.Holder()
	holder.Instance = cmp.Or(r.Pool.Instance, r.Server)
	// The files that a scan finds belong to no process, so its holder has incarnation 0.
	if stream, found := d.streams.get(holder.Instance); found && !r.Scan {
		holder.Incarnation = max(stream.Incarnation, 0)
	}
	switch {
	case r.Step == Remove:
		d.Chunks().Delete(holder, r.Families, corrections)
		d.repairs.Removed += uint64(len(corrections))
	case d.storeLimit(holder, r.Families, corrections) != "": // The keys would exceed a limit.
		d.repairs.Listing.end()
		return result
	case r.Scan:
		d.Chunks().StoreFound(holder, r.Families, corrections, writtenAt, r.Now)
		d.repairs.Added += uint64(len(corrections))
	default:
		d.Chunks().Store(holder, r.Families, corrections)
		d.repairs.Added += uint64(len(corrections))
	}
	result.Corrected = int64(len(corrections))
	return result
}

// RepairState returns the repair counters and the current pool repair. In the result, Listing.Filter is always nil, and
// Listing.Changed is -1 if no pool repair is in progress.
func (d *Directory) RepairState() RepairState {
	d.mu.RLock()
	defer d.mu.RUnlock()
	repairs := d.repairs
	if !repairs.Listing.inProgress() {
		repairs.Listing.Changed = -1
	}
	repairs.Listing.Filter = nil
	return repairs
}
