package chunks

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"strings"
)

// naive is the simplest table that is right: the model of the tests.
type naive struct {
	chunks map[naiveChunk]*state
	hidden map[string]bool
	clock  uint64
	minute int64 // now, or 0
	since  int64 // the first that was known
}

// naiveChunk is one of a family.
type naiveChunk struct {
	hash string
	Family
}

type state struct {
	ranks    [16]rankState
	accesses uint64
	used     uint64
	minute   int64
}

type rankState struct{ placements map[place]Placement }

// newNaive returns an empty table.
func newNaive() *naive { return &naive{chunks: map[naiveChunk]*state{}, hidden: map[string]bool{}} }

// each calls f for every naiveChunk of the runs, and the ranks meant.
func eachChunk(families []Family, runs []Run, f func(c naiveChunk, ranks uint16, r Run)) {
	for _, r := range runs {
		family := families[r.Family]
		ranks := r.Ranks & family.ranks()
		for hashes := r.Hashes; len(hashes) > 0 && ranks != 0; hashes = hashes[family.Width:] {
			f(naiveChunk{string(hashes[:family.Width]), family}, ranks, r)
		}
	}
}

func eachRank(ranks uint16) iter.Seq[int] {
	return func(yield func(int) bool) {
		for i := range 16 {
			if ranks&(1<<i) != 0 && !yield(i) {
				return
			}
		}
	}
}

// Store adds placements, or replaces those that are there.
func (t *naive) Store(h Holder, families []Family, runs []Run) {
	eachChunk(families, runs, func(c naiveChunk, ranks uint16, r Run) {
		s := t.chunks[c]
		if s == nil {
			s = &state{}
			t.chunks[c] = s
		}
		other := int64(0)
		if r.Size == SizeKept {
			other = t.otherSize(c)
		}
		for i := range eachRank(ranks) {
			if s.ranks[i].placements == nil {
				s.ranks[i].placements = map[place]Placement{}
			}
			size := r.Size
			if size == SizeKept {
				size = cmp.Or(s.ranks[i].placements[h.place()].Size, other)
			}
			s.ranks[i].placements[h.place()] = Placement{h, size}
		}
		s.minute = cmp.Or(t.minute, s.minute)
		if h.Tier == L2 {
			t.clock++
			s.used = t.clock
		}
	})
}

// otherSize is the largest of a chunk's sizes, or the average of its family.
func (t *naive) otherSize(c naiveChunk) (size int64) {
	var keys, bytes int64
	for of, s := range t.chunks {
		for i := range s.ranks {
			for _, p := range s.ranks[i].placements {
				if of == c {
					size = max(size, p.Size)
				}
				if of.Family == c.Family {
					keys, bytes = keys+1, bytes+p.Size
				}
			}
		}
	}
	if size == 0 && keys > 0 {
		size = bytes / keys
	}
	return size
}

// Delete removes placements. Who reports it does not matter for a shared pool.
func (t *naive) Delete(h Holder, families []Family, runs []Run) {
	eachChunk(families, runs, func(c naiveChunk, ranks uint16, _ Run) {
		if s := t.chunks[c]; s != nil {
			for i := range eachRank(ranks) {
				delete(s.ranks[i].placements, h.place())
			}
			t.tidy(c, s)
		}
	})
}

// tidy forgets what is kept for ranks without a placement.
func (t *naive) tidy(c naiveChunk, s *state) {
	held := false
	for i := range s.ranks {
		if len(s.ranks[i].placements) == 0 {
			s.ranks[i] = rankState{}
		} else {
			held = true
		}
	}
	if !held {
		delete(t.chunks, c)
	}
}

// Access counts reads by the first rank that has a placement. Those in L2 also make the chunk young.
func (t *naive) Access(tier Tier, families []Family, runs []Run) {
	eachChunk(families, runs, func(c naiveChunk, ranks uint16, r Run) {
		s, visible, read := t.chunks[c], 0, false
		if s == nil {
			return
		}
		for i := range s.ranks {
			if len(t.visible(&s.ranks[i], Filter{})) == 0 {
				continue
			}
			if visible++; ranks&(1<<i) != 0 {
				if read = true; visible == 1 {
					s.accesses = min(s.accesses+uint64(r.Times), 1<<32-1)
				}
			}
		}
		if read {
			s.minute = cmp.Or(t.minute, s.minute)
		}
		if read && tier == L2 {
			t.clock++
			s.used = t.clock
		}
	})
}

// SetMinute tells when what follows happens.
func (t *naive) SetMinute(now int64) { t.minute, t.since = now, cmp.Or(t.since, now) }

// Worth counts, for each key, what a server has of it, and whether anybody else has a copy. All keys of a chunk count
// as much as the largest that it has there.
func (t *naive) Worth(servers map[string]bool, now, window int64) map[string]Worth {
	all := map[string]Worth{}
	for id := range servers {
		all[id] = Worth{}
	}
	for _, s := range t.chunks {
		if t.since > 0 && now-cmp.Or(s.minute, t.since) > window {
			continue
		}
		largest, keys, only := map[string]*[3]int64{}, map[string]*[3]int64{}, map[string]*[3]int64{}
		for i := range s.ranks {
			owners, tiers := map[string]bool{}, map[string]*[3]bool{}
			for _, p := range t.visible(&s.ranks[i], Filter{}) {
				if p.Shared {
					owners["a pool, "+p.Backend] = true
				} else if id := p.Instance; servers[id] {
					if owners[id] = true; largest[id] == nil {
						largest[id], keys[id], only[id] = &[3]int64{}, &[3]int64{}, &[3]int64{}
					}
					if tiers[id] == nil {
						tiers[id] = &[3]bool{}
					}
					for _, tier := range []Tier{0, p.Tier} {
						tiers[id][tier], largest[id][tier] = true, max(largest[id][tier], p.Size)
					}
				}
			}
			for id, in := range tiers {
				for tier, there := range in {
					if there {
						if keys[id][tier]++; len(owners) == 1 {
							only[id][tier]++
						}
					}
				}
			}
		}
		for id, size := range largest {
			w := all[id]
			for tier := range w {
				w[tier].Used += size[tier] * keys[id][tier]
				w[tier].Only += size[tier] * only[id][tier]
			}
			all[id] = w
		}
	}
	return all
}

// Hide makes what an instance holds in L1 absent, until Show or Drop.
func (t *naive) Hide(instance string) {
	t.hidden[instance] = true
}

// Show is the reverse of Hide.
func (t *naive) Show(instance string) {
	delete(t.hidden, instance)
}

// Drop forgets what an instance holds in L1, hidden or not.
func (t *naive) Drop(instance string) { t.drop(instance, false) }

// Forget forgets what is in its own L2, too.
func (t *naive) Forget(instance string) { t.drop(instance, true) }

func (t *naive) drop(instance string, everything bool) {
	delete(t.hidden, instance)
	for c, s := range t.chunks {
		for i := range s.ranks {
			maps.DeleteFunc(s.ranks[i].placements, func(p place, _ Placement) bool {
				return (p.tier == L1 || everything) && !p.shared && p.instance == instance
			})
		}
		t.tidy(c, s)
	}
}

// Sweep clears up to n rows of what was dropped. It changes no answer.
func (t *naive) Sweep(n int) {}

func (t *naive) visible(s *rankState, f Filter) (all []Placement) {
	for _, p := range s.placements {
		if p.Tier == L1 && !p.Shared && t.hidden[p.Instance] ||
			f.Tier != 0 && p.Tier != f.Tier || f.Instance != "" && p.Instance != f.Instance ||
			f.Backend != "" && p.Backend != f.Backend {
			continue
		}
		all = append(all, p)
	}
	slices.SortFunc(all, func(a, b Placement) int { return a.Holder.compare(&b.Holder) })
	return all
}

func (t *naive) entry(c naiveChunk, s *state, i int, f Filter) Entry {
	return Entry{Key{[]byte(c.hash), c.Model, c.Salt, JoinRank(c.Ranks, i), c.Group, c.Tags},
		t.visible(&s.ranks[i], f), s.accesses}
}

func (k Key) chunk() (naiveChunk, int) {
	first, i := SplitRank(k.Rank)
	return naiveChunk{string(k.Hash), Family{k.Model, k.Salt, k.Group, first, len(k.Hash), k.Tags}}, i
}

// Find returns a key's placements. The entry's memory is used again.
func (t *naive) Find(k Key, into *Entry) bool {
	c, i := k.chunk()
	s := t.chunks[c]
	if s == nil {
		return false
	}
	*into = t.entry(c, s, i, Filter{})
	return len(into.Placements) > 0
}

// Held reports whether somebody has any part of a chunk.
func (t *naive) Held(hash []byte) bool {
	for c, s := range t.chunks {
		if c.hash != string(hash) {
			continue
		}
		for i := range s.ranks {
			if len(t.visible(&s.ranks[i], Filter{})) > 0 {
				return true
			}
		}
	}
	return false
}

// Groups returns the groups, besides 0, in which a rank's part of a naiveChunk is stored, ascending.
func (t *naive) Groups(k Key) (groups []int64) {
	want, i := k.chunk()
	for c, s := range t.chunks {
		want.Group = c.Group
		if c == want && c.Group != 0 && len(t.visible(&s.ranks[i], Filter{})) > 0 {
			groups = append(groups, c.Group)
		}
	}
	slices.Sort(groups)
	return groups
}

// Lookup finds chunks of a family, all its ranks at once. See World for engines with more.
func (t *naive) Lookup(f Family, hashes []byte, into *Found) {
	into.Chunks, into.copies = into.Chunks[:0], into.copies[:0]
	for ; len(hashes) >= f.Width && f.Width > 0; hashes = hashes[f.Width:] {
		var found Chunk
		if s := t.chunks[naiveChunk{string(hashes[:f.Width]), f}]; s != nil {
			for i := range s.ranks {
				visible := t.visible(&s.ranks[i], Filter{})
				if len(visible) > 0 {
					found.Accesses[i] = s.accesses
				}
				for _, p := range visible {
					at := slices.IndexFunc(found.Copies, func(c Copy) bool {
						return *c.Holder == p.Holder && c.Size == p.Size
					})
					if at < 0 {
						at = len(found.Copies)
						found.Copies = append(found.Copies, Copy{Holder: &p.Holder, Size: p.Size})
					}
					found.Copies[at].Ranks |= 1 << i
				}
			}
			slices.SortFunc(found.Copies, func(a, b Copy) int {
				return cmp.Or(a.Holder.compare(b.Holder), cmp.Compare(a.Ranks, b.Ranks))
			})
		}
		into.Chunks = append(into.Chunks, found)
	}
}

// Match returns who has the beginning of a sequence of chunks, all ranks of each: those who
// have most first, then by instance and backend. A server's L1 and L2 may complement each other.
func (t *naive) Match(world []Part, hashes []byte, into []Prefix) []Prefix {
	type at struct {
		instance, backend string
	}
	into = into[:0]
	if len(world) == 0 || world[0].Width <= 0 {
		return into
	}
	found := make([]Found, len(world))
	for i, p := range world {
		t.Lookup(p.Family, hashes, &found[i])
	}
	prefixes := map[at]*Prefix{}
	for n := range len(hashes) / world[0].Width {
		have := map[at][][3]uint16{} // for each part: any tier, L1, L2
		for i := range world {
			for _, c := range found[i].Chunks[n].Copies {
				who := at{instance: c.Instance}
				if c.Shared {
					who = at{backend: c.Backend}
				}
				if have[who] == nil {
					have[who] = make([][3]uint16, len(world))
				}
				have[who][i][0] |= c.Ranks
				have[who][i][c.Tier] |= c.Ranks
			}
		}
		for who, parts := range have {
			if n == 0 {
				prefixes[who] = &Prefix{Instance: who.instance, Backend: who.backend}
			}
			p := prefixes[who]
			if p == nil {
				continue
			}
			for tier, count := range []*int{&p.Chunks, &p.L1, &p.L2} {
				if *count == n && !slices.ContainsFunc(world, func(w Part) bool {
					return parts[slices.IndexFunc(world, func(o Part) bool { return o == w })][tier]&w.All != w.All
				}) {
					*count++
				}
			}
		}
	}
	for _, p := range prefixes {
		if p.Chunks > 0 {
			into = append(into, *p)
		}
	}
	slices.SortFunc(into, func(a, b Prefix) int {
		return cmp.Or(cmp.Compare(b.Chunks, a.Chunks), strings.Compare(a.Instance, b.Instance),
			strings.Compare(a.Backend, b.Backend))
	})
	return into
}

// sorted returns the visible keys in the order of lists: by hash, then model, salt, rank and
// group.
func (t *naive) sorted(f Filter) (all []Entry) {
	for c, s := range t.chunks {
		for i := range s.ranks {
			if got := t.entry(c, s, i, f); len(got.Placements) > 0 {
				all = append(all, got)
			}
		}
	}
	slices.SortFunc(all, func(a, b Entry) int {
		return cmp.Or(strings.Compare(string(a.Hash), string(b.Hash)), strings.Compare(a.Model, b.Model),
			strings.Compare(a.Salt, b.Salt),
			cmp.Compare(a.Rank, b.Rank), cmp.Compare(a.Group, b.Group), cmp.Compare(a.Tags, b.Tags))
	})
	return all
}

// List returns a page of the keys that have a selected placement, with those placements, and
// how many such keys there are.
func (t *naive) List(f Filter, offset, limit int) (total int, page []Entry) {
	all := t.sorted(f)
	total = len(all)
	all = all[min(offset, total):]
	return total, all[:min(limit, len(all))]
}

// Usage returns what each holder keeps for each tenant, in no particular order.
func (t *naive) Usage() []Usage {
	type row struct {
		place
		salt string
	}
	sums := map[row]*Usage{}
	for c, s := range t.chunks {
		for i := range s.ranks {
			for _, p := range t.visible(&s.ranks[i], Filter{}) {
				r := row{p.place(), c.Salt}
				if sums[r] == nil {
					sums[r] = &Usage{Holder: Holder{Instance: r.instance, Tier: p.Tier, Backend: p.Backend,
						Shared: p.Shared}, Salt: c.Salt}
				}
				sums[r].Keys++
				sums[r].Bytes += p.Size
			}
		}
	}
	out := make([]Usage, 0, len(sums))
	for _, u := range sums {
		out = append(out, *u)
	}
	return out
}

// Keys returns how many keys have a placement.
func (t *naive) Keys() int64 {
	return int64(len(t.sorted(Filter{})))
}

// Oldest returns a tenant's keys with a placement in L2, whole chunks, and those first that
// have not been needed for the longest time, until next returns false.
func (t *naive) Oldest(salt string) iter.Seq[Entry] {
	type aged struct {
		Entry
		used uint64
	}
	var all []aged
	for c, s := range t.chunks {
		for i := range s.ranks {
			if got := t.entry(c, s, i, Filter{Tier: L2}); c.Salt == salt && len(got.Placements) > 0 {
				all = append(all, aged{got, s.used})
			}
		}
	}
	slices.SortFunc(all, func(a, b aged) int {
		return cmp.Or(cmp.Compare(a.used, b.used), cmp.Compare(a.Rank, b.Rank))
	})
	return func(yield func(Entry) bool) {
		for _, a := range all {
			if !yield(a.Entry) {
				return
			}
		}
	}
}

// clone returns a copy, which later changes leave as it is.
func (t *naive) clone() *naive {
	c := &naive{map[naiveChunk]*state{}, maps.Clone(t.hidden), t.clock, t.minute, t.since}
	for k, s := range t.chunks {
		copied := *s
		for i := range copied.ranks {
			copied.ranks[i].placements = maps.Clone(copied.ranks[i].placements)
		}
		c.chunks[k] = &copied
	}
	return c
}
