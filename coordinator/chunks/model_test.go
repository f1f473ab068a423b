package chunks

import (
	"bytes"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// player makes random changes to tables and to their model.
type player struct {
	*rand.Rand
	*testing.T
	tables []*Table // the same changes, but with sweeps and snapshots at other times
	model  *naive
	known  []Family // few, so that changes meet
	last   string
	now    int64 // in minutes
}

var (
	instances = []string{"a", "b", "c", "d", "e"}
	backends  = []string{"", "fs", "nixl"}
	widths    = []int{1, 8, 20, 32, 33, 64}
)

func pick[T any](p *player, of []T) T { return of[p.IntN(len(of))] }

func (p *player) holder() Holder {
	return Holder{pick(p, instances), int64(p.IntN(2)), pick(p, []Tier{L1, L2}), pick(p, backends), p.IntN(4) == 0}
}

func (p *player) family() Family {
	if len(p.known) < 5 {
		p.known = append(p.known, p.newFamily())
	}
	return pick(p, p.known)
}

func (p *player) newFamily() Family {
	ranks := KVRank(pick(p, []int{1, 2, 8, 20}), 0)
	switch p.IntN(12) {
	case 0:
		ranks = KVRank(20, 16)
	case 1:
		ranks = KVRank(8, 3) // not settled
	case 2:
		ranks = pick(p, []int64{-1, 7, 1 << 40})
	}
	return Family{pick(p, []string{"m", "n"}), pick(p, []string{"", "t"}), int64(max(0, p.IntN(8)-5)), ranks,
		pick(p, widths), pick(p, []Tags{"", "", "", NewTags(map[string]string{"lora": "a"})})}
}

// hash returns one of few hashes.
func (p *player) hash(width int) []byte {
	h := bytes.Repeat([]byte{byte(p.IntN(3)), 7}, width)[:width]
	h[width-1] = byte(p.IntN(6))
	return h
}

func (p *player) runs() (families []Family, runs []Run) {
	for range 1 + p.IntN(3) {
		families = append(families, p.family())
	}
	for range 1 + p.IntN(4) {
		r := Run{Family: p.IntN(len(families)),
			Ranks: pick(p, []uint16{1, 2, 3, 0xff, 0xffff, uint16(p.IntN(1 << 16))}),
			Size:  pick(p, []int64{0, 100, 7, 1 << 50, 0, 100, 7, 8, 9, 1 << 50, SizeKept}),
			Times: pick(p, []uint32{1, 1, 2, 3e9})}
		for range p.IntN(50) {
			r.Hashes = append(r.Hashes, p.hash(families[r.Family].Width)...)
		}
		runs = append(runs, r)
	}
	return families, runs
}

// pass lets some time go by, of which the next change may know nothing.
func (p *player) pass() {
	p.now += pick(p, []int64{0, 0, 0, 1, 9, 100})
	now := p.now * int64(min(1, p.IntN(5)))
	p.model.SetMinute(now)
	for _, t := range p.tables {
		t.SetMinute(now)
	}
}

func (p *player) step() {
	p.pass()
	switch n := p.IntN(100); {
	case n < 45:
		h := p.holder()
		families, runs := p.runs()
		p.last = fmt.Sprintf("store %+v", h)
		p.model.Store(h, families, runs)
		for _, t := range p.tables {
			t.Store(h, families, runs)
		}
	case n < 70:
		h := p.holder()
		families, runs := p.runs()
		p.last = fmt.Sprintf("delete %+v", h)
		p.model.Delete(h, families, runs)
		for _, t := range p.tables {
			t.Delete(h, families, runs)
		}
	case n < 88:
		tier := pick(p, []Tier{L1, L2})
		families, runs := p.runs()
		p.last = fmt.Sprintf("access %v", tier)
		p.model.Access(tier, families, runs)
		for _, t := range p.tables {
			t.Access(tier, families, runs)
		}
	case n < 92:
		p.all("hide", pick(p, instances), (*naive).Hide, (*Table).Hide)
	case n < 96:
		p.all("show", pick(p, instances), (*naive).Show, (*Table).Show)
	case n < 97:
		p.all("forget", pick(p, instances), (*naive).Forget, (*Table).Forget)
	default:
		p.all("drop", pick(p, instances), (*naive).Drop, (*Table).Drop)
	}
}

func (p *player) all(what, instance string, model func(*naive, string), table func(*Table, string)) {
	p.last = what + " " + instance
	model(p.model, instance)
	for _, t := range p.tables {
		table(t, instance)
	}
}

func (p *player) same(what string, got, want any) {
	p.Helper()
	if reflect.DeepEqual(got, want) {
		return
	}
	if a, b := fmt.Sprintf("%+v", got), fmt.Sprintf("%+v", want); a != b { // nil and empty are alike
		p.Fatalf("after %s: %s\n%.3000s\nwant\n%.3000s", p.last, what, a, b)
	}
}

// look compares some answers.
func (p *player) look(t *Table, m *naive) {
	p.Helper()
	f := p.family()
	hashes := slices.Concat(p.hash(f.Width), p.hash(f.Width), p.hash(f.Width))
	var found, wanted Found
	t.Lookup(f, hashes, &found)
	m.Lookup(f, hashes, &wanted)
	p.same("lookup", plain(found), plain(wanted))

	world := World(f, pick(p, []int{1, 2, 8, 20}))
	p.same("match", t.Match(world, hashes, nil), m.Match(world, hashes, nil))

	k := f.Key(p.hash(f.Width), JoinRank(f.Ranks, p.IntN(3)))
	var got, want Entry
	if a, b := t.Find(k, &got), m.Find(k, &want); a != b || a && !reflect.DeepEqual(got, want) {
		p.Fatalf("after %s: find %+v: %t, %+v, want %t, %+v", p.last, k, a, got, b, want)
	}
	p.same("counts", t.live, t.recount())
	p.same("name bytes", t.liveNameBytes, t.recountNameBytes())
	p.same("held", t.Held(k.Hash), m.Held(k.Hash))
	p.same("groups", t.Groups(k), m.Groups(k))
	for _, g := range m.Groups(k) {
		if f.Ranks, _ = SplitRank(k.Rank); !slices.Contains(t.GroupsOf(f), g) {
			p.Fatalf("after %s: no group %d of %+v in %v", p.last, g, f, t.GroupsOf(f))
		}
	}

	if p.IntN(10) > 0 {
		return
	}
	filter := Filter{pick(p, []Tier{0, 0, L1, L2}), pick(p, []string{"", "", "a"}), pick(p, []string{"", "", "fs"})}
	offset, limit := p.IntN(300), p.IntN(50)
	total, page := t.List(filter, offset, limit)
	wantTotal, wantPage := m.List(filter, offset, limit)
	p.same("total", total, wantTotal)
	p.same("page", page, wantPage)
}

func plain(f Found) (lines []string) {
	for _, c := range f.Chunks {
		line := fmt.Sprint(c.Accesses)
		for _, x := range c.Copies {
			line += fmt.Sprintf(" %+v %d %x", *x.Holder, x.Size, x.Ranks)
		}
		lines = append(lines, line)
	}
	return lines
}

func oldest(t *Table, salt string) iter.Seq[Entry] {
	return t.Oldest(map[string]bool{salt: true}, func() bool { return true })
}

// compare compares everything that is there.
func (p *player) compare(t *Table, m *naive) {
	p.Helper()
	total, all := t.List(Filter{}, 0, 1<<30)
	wantTotal, want := m.List(Filter{}, 0, 1<<30)
	p.same("total", total, wantTotal)
	p.same("list", all, want)
	p.same("keys", t.Keys(), m.Keys())
	for _, salt := range []string{"", "t"} {
		p.same("oldest", slices.Collect(oldest(t, salt)), slices.Collect(m.Oldest(salt)))
	}
	usage := func(all []Usage) string {
		lines := make([]string, len(all))
		for i, u := range all {
			lines[i] = fmt.Sprintf("%+v", u)
		}
		slices.Sort(lines)
		return strings.Join(lines, "\n")
	}
	p.same("usage", usage(t.Usage()), usage(m.Usage()))
	servers := map[string]bool{"a": true, "b": true, "c": p.IntN(2) == 0, "nobody": true}
	maps.DeleteFunc(servers, func(_ string, there bool) bool { return !there })
	for _, window := range []int64{0, 60, day} {
		p.same("worth", t.Worth(servers, p.now, window), m.Worth(servers, p.now, window))
	}
}

// old is a snapshot with what it must contain.
type old struct {
	*Snapshot
	model *naive
}

func TestTable_IsLikeItsModel(t *testing.T) {
	rounds, steps := 12, 150
	if testing.Short() {
		rounds = 5
	}
	for seed := range rounds {
		p := &player{Rand: rand.New(rand.NewPCG(uint64(seed), 1)), T: t, now: 29_000_000,
			tables: []*Table{New(Options{}), New(Options{})}, model: newNaive()}
		var snapshots []old
		for n := range steps {
			p.step()
			one := pick(p, p.tables)
			if p.IntN(3) == 0 {
				one.Sweep(p.IntN(500))
			}
			if p.IntN(30) == 0 {
				snapshots = append(snapshots, old{one.Snapshot(), p.model.clone()})
			}
			if len(snapshots) > 0 && p.IntN(20) == 0 {
				p.compare(loaded(p, snapshots[0].Snapshot), snapshots[0].model)
				snapshots = snapshots[1:]
			}
			p.same("digest", p.tables[0].Digest(), p.tables[1].Digest())
			p.look(one, p.model)
			if n%50 == 0 {
				p.compare(one, p.model)
			}
		}
		for _, s := range snapshots {
			p.compare(loaded(p, s.Snapshot), s.model)
		}
		for _, table := range p.tables {
			p.compare(table, p.model)
			for _, i := range instances {
				table.Drop(i)
			}
			table.Sweep(1 << 20)
			if table.dead != 0 {
				t.Errorf("seed %d: %d dead records after a whole sweep", seed, table.dead)
			}
		}
	}
}
