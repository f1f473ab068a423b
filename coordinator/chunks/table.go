package chunks

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
	"github.com/kvctrl/kvctrl/internal/encoding/fixedtext"
)

// Options configure a Table. The zero value is valid.
type Options struct {
	// Memory allocates the rows and the hash index outside the Go heap. If it is nil, the table uses the Go heap.
	Memory rows.Memory
	// Watch points to the Watch that the table notifies of stores and deletes. The caller may replace the Watch at any
	// time. If either pointer is nil, the table sends no notifications.
	Watch *atomic.Pointer[Watch]
}

// Table is an index from KV cache keys to the servers and shared pools that hold them. Create a Table with New.
//
// Concurrency: one goroutine, the writer, calls the methods that change the table. Any number of goroutines may read at
// the same time. A reader may see a write call partly applied, but the change to each row is atomic.
type Table struct {
	mu         sync.RWMutex           // guards all fields, except those that only the writer uses
	watch      *atomic.Pointer[Watch] // Options.Watch; never nil
	rows       *rows.Rows             // one row per chunk and key family
	longHashes map[uint32]string      // row number -> chunk hash, for hashes longer than inlineHashBytes

	// Rows refer to families, holders and sizes by small integer IDs, which differ between replicas.
	families interner[Family, familyState] // referenced by rows
	holders  interner[Holder, holderState] // referenced by records
	// storages interns the storage and the owner of each holder. The value for a server's owner key lists the IDs of
	// the server's private holders.
	storages    interner[storageKey, []uint32]
	sizes       interner[int64, struct{}] // placement sizes in bytes, referenced by records
	holderAttrs []holderAttrs             // indexed by holder ID

	shapesByModel     map[string]map[Family]*shapeStats    // model -> Family.shape -> totals of all tenants and tags
	variants          map[Namespace]map[Tags]*variantStats // namespace without deployment tags -> full tags -> totals
	taggedFamilyBytes int                                  // estimated memory of the interned families that have tags
	liveNameBytes     int                                  // length of the names of the families and holders in use
	hidden            map[string]bool                      // IDs of the servers whose L1 is hidden

	live   resourceCounts // current usage, excluding dropped holders; live.sizes is unused (see countLiveSizes)
	limits resourceCounts // defaultLimits, except in tests

	lruClock          uint64 // logical clock that ticks once for each chunk stored in or read from L2
	visibilityVersion uint64 // see VisibilityVersion
	deadRecords       int64  // number of records of dropped holders that are still in rows
	sweepCursor       uint32 // number of the last row that Sweep visited

	// Wall-clock time, which only the writer changes. See SetMinute.
	stamp   rows.Stamp // of the current minute, or 0 if unknown
	minutes minutes

	snapshots []*Snapshot // open snapshots; while there are any, Sweep does nothing and no ID is reused

	// Scratch space of forEachChunk, which only the writer uses.
	batchKeys [prefetchBatchSize]rows.Chunk // lookup keys of the pending chunks
	batchOps  [prefetchBatchSize]chunkOp    // batchOps[i] is the operation on batchKeys[i]
	familyIDs []uint32                      // Run.Family -> family ID, or 0 if not resolved
}

// familyState holds the precomputed properties and the running totals of an interned key family.
type familyState struct {
	seed       uint64        // cached Family.seed
	validRanks uint16        // cached Family.validRanks
	shape      *shapeStats   // totals shared with the families that differ only in tenant and tags
	variant    *variantStats // totals of the family's namespace; nil if the family has no deployment tags
	isAdapter  bool          // true if the family has the tag of a LoRA adapter
	nameBytes  int           // length of the family's model, salt and tags
	stored     totals        // placements of all holders, including hidden ones
	inL2       totals        // the part of stored that is in L2, which is never hidden
}

// New returns an empty table.
func New(o Options) *Table {
	if o.Watch == nil {
		o.Watch = new(atomic.Pointer[Watch])
	}
	return &Table{
		watch:         o.Watch,
		rows:          rows.New(o.Memory),
		longHashes:    map[uint32]string{},
		families:      newInterner[Family, familyState](),
		holders:       newInterner[Holder, holderState](),
		storages:      newInterner[storageKey, []uint32](),
		sizes:         newInterner[int64, struct{}](),
		holderAttrs:   make([]holderAttrs, 1), // ID 0 is never assigned.
		shapesByModel: map[string]map[Family]*shapeStats{},
		variants:      map[Namespace]map[Tags]*variantStats{},
		hidden:        map[string]bool{},
		limits:        defaultLimits,
	}
}

// Bytes returns the memory that the table's rows and hash index occupy. It is not the size of the cached data.
func (t *Table) Bytes() int64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.rows.Bytes()
}

// internFamily returns the ID of a key family, and initializes the family's state if the family is new.
func (t *Table) internFamily(f Family) uint32 {
	id, created := t.families.intern(f)
	if created {
		if id >= rows.MaxFamilies {
			panic("bug: placements have more than 8 million key families")
		}
		_, isAdapter := f.Tags.Get(tagLoRA)
		t.families.entries[id].value = familyState{
			seed:       f.seed(fixedtext.Quote),
			validRanks: f.validRanks(),
			shape:      t.acquireShape(&f),
			variant:    t.acquireVariant(&f),
			isAdapter:  isAdapter,
			nameBytes:  f.nameBytes(),
		}
		t.accountTaggedFamily(&f, 1)
	}
	return id
}

// internSize returns the ID by which records refer to a placement size in bytes.
func (t *Table) internSize(size int64) uint32 {
	id, _ := t.sizes.intern(size)
	if id >= rows.MaxSizes {
		panic("bug: placements have more than 67 million sizes")
	}
	return id
}

// reclaimIDs frees the holder, storage, family and size IDs that have no references. It does nothing while a snapshot
// is open, because the snapshot may still have to resolve those IDs.
func (t *Table) reclaimIDs() {
	if len(t.snapshots) > 0 {
		return
	}
	t.holders.reclaim(func(holderID uint32) {
		attrs := t.holderAttrs[holderID]
		owned := &t.storages.entries[attrs.ownerID].value
		*owned = slices.DeleteFunc(*owned, func(other uint32) bool { return other == holderID })
		t.storages.release(attrs.storageID)
		t.storages.release(attrs.ownerID)
		t.holderAttrs[holderID] = holderAttrs{}
	})
	t.storages.reclaim(nil)
	t.families.reclaim(func(familyID uint32) {
		family := &t.families.entries[familyID]
		t.releaseShape(&family.key, family.value.shape)
		t.releaseVariant(&family.key, family.value.variant)
		t.accountTaggedFamily(&family.key, -1)
	})
	t.sizes.reclaim(nil)
}
