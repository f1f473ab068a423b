package pools

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/oldest"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
	"github.com/kvctrl/kvctrl/internal/diskscan"
)

// The number of witnesses of each server, which shrinks as the fleet grows.
const (
	maxWitnesses   = 256
	minWitnesses   = diskscan.MinProof
	totalWitnesses = 20_000
)

// Source identifies the keys that one server has contributed to a pool.
type Source struct {
	Server string
	Pool   directory.Pool
}

func compareSources(a, b Source) int {
	return cmp.Or(strings.Compare(a.Server, b.Server), strings.Compare(a.Pool.Instance, b.Pool.Instance),
		strings.Compare(a.Pool.Backend, b.Pool.Backend))
}

// Witness holds the most recently used keys of a source, one for each chunk. Eviction and cleanup scripts remove these
// last, so the source's store should have them.
type Witness struct {
	Source
	Keys []chunks.Key
}

// Witnesses returns the keys to look for in a listing or scan of a pool. They cover all pools of its type, and leave
// out the keys of other pools that a server has reported for this one too.
//
// Cost: one pass over the index.
func Witnesses(d *directory.Directory, pool directory.Pool) (witnesses []Witness) {
	table := d.Chunks()
	sources := map[Source]bool{}
	for w := range table.BytesByWriter() {
		if topology.Type(w.Backend) == topology.Type(pool.Backend) {
			sources[Source{Server: w.Server, Pool: OfWriter(w)}] = true
		}
	}
	if len(sources) == 0 {
		return nil
	}
	var queries []*oldest.Query
	for _, source := range slices.SortedFunc(maps.Keys(sources), compareSources) {
		witnesses = append(witnesses, Witness{Source: source})
		queries = append(queries, &oldest.Query{
			Scope: oldest.Scope{
				HasPool: true, Instance: source.Pool.Instance, Backend: source.Pool.Backend,
				Writer: source.Server, NewestFirst: true,
			},
			Until: math.MaxInt64, Limit: min(max(totalWitnesses/len(sources), minWitnesses), maxWitnesses),
		})
	}
	table.ScanOldest(queries, 0, func() bool { return true })

	reportedHere := func(p chunks.Placement) bool {
		return p.Tier == chunks.L2 && p.Incarnation != 0 && directory.PoolOf(&p.Holder) == pool
	}
	var all chunks.Entry
	for i, query := range queries {
		w := &witnesses[i]
		candidates, _ := query.Result()
		attachment, _ := d.Layout().Find(adapterOf(w.Server, w.Pool))
		isUnproven := attachment.Unproven // What its sidecar has found may be in another store.
		isReported := func(p chunks.Placement) bool { return p.Instance == w.Server && p.Incarnation != 0 }
		for _, candidate := range candidates {
			entries := table.CandidateEntries(&query.Scope, candidate, 0)
			if len(entries) == 0 {
				continue
			}
			key := entries[0].Key
			if isUnproven && !slices.ContainsFunc(entries[0].Placements, isReported) {
				continue
			}
			if w.Pool == pool || table.Find(key, &all) && !slices.ContainsFunc(all.Placements, reportedHere) {
				w.Keys = append(w.Keys, key)
			}
		}
	}
	return slices.DeleteFunc(witnesses, func(w Witness) bool { return len(w.Keys) == 0 })
}
