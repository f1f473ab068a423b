package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// LeftOut returns how many keys with tags Prepare and Takes have kept out of the log: because some
// replicas are of an older release, and because there were too many spaces.
func (d *Directory) LeftOut() (older, crowded uint64) {
	return d.left.older.Load(), d.left.crowded.Load()
}

// Takes reports whether the log takes keys of a family now, and counts it if not. Older replicas know no
// tags, and clients of engines can invent any number of them.
func (d *Directory) Takes(f *chunks.Family, keys int) bool {
	if f.Tags == "" {
		return true
	}
	why, count := "some replicas are of a release that does not know tags", &d.left.older
	if d.KnowsLevel3() {
		if d.Chunks().Admits(f) {
			return true
		}
		why, count = "there are too many different tags", &d.left.crowded
	}
	count.Add(uint64(keys))
	if d.OnLeftOut != nil {
		d.OnLeftOut(f, why)
	}
	return false
}

// KnowsLevel3 reports whether all replicas know that format level. Before level 2, the log takes nothing anyway.
func (d *Directory) KnowsLevel3() bool { return d.Level == nil || d.Level() != registry.Level2 }

// KnowsLevel4 reports whether the cluster has reached format level 4, so that all replicas read its entries.
func (d *Directory) KnowsLevel4() bool { return d.Level == nil || d.Level() >= registry.Level4 }

// Prepare makes a batch what the log takes now: without keys that it does not take. While some replicas are older,
// these count as events that the server has lost, so that its caches are known to be incomplete.
//
// A store in L2 of 0 bytes does not say a size: some of LMCache's adapters tell it for the first store of a key alone.
func (d *Directory) Prepare(b *Batch) {
	known := d.KnowsLevel3()
	noSize := func(r chunks.Run) bool { return r.Size == 0 }
	if known && b.Type == Store && b.Tier == chunks.L2 && slices.ContainsFunc(b.Runs, noSize) {
		b.Runs = slices.Clone(b.Runs)
		for i := range b.Runs {
			if b.Runs[i].Size == 0 {
				b.Runs[i].Size = chunks.SizeKept
			}
		}
	}
	tagged := func(f chunks.Family) bool { return f.Tags != "" }
	if known && b.Type != Store || !slices.ContainsFunc(b.Families, tagged) {
		return // nothing new comes
	}
	keys, places := make([]int, len(b.Families)), make([]int, len(b.Families))
	for _, r := range b.Runs {
		keys[r.Family] += len(r.Hashes) / b.Families[r.Family].Width
	}
	var taken []chunks.Family // an entry must not even name the others
	for i, n := range keys {
		if places[i] = len(taken); n > 0 && d.Takes(&b.Families[i], n) {
			taken = append(taken, b.Families[i])
			continue
		}
		if places[i] = -1; !known && b.Type != Access {
			b.Dropped += int64(n)
		}
	}
	runs := b.Runs
	b.Families, b.Runs = taken, nil
	for _, r := range runs {
		if r.Family = places[r.Family]; r.Family >= 0 {
			b.Runs = append(b.Runs, r)
		}
	}
}
