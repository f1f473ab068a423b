package directory

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

const hour registry.Micros = 3600e6

// batch is one from "i1": a store in L1 of one chunk, whose hash is the number of the batch.
func batch(incarnation, seq int64, change ...func(*Batch)) *Batch {
	b := &Batch{
		Holder: chunks.Holder{Instance: "i1", Incarnation: incarnation, Tier: chunks.L1, Backend: "dram"},
		Seq:    seq, Type: Store,
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 1}},
		Runs:     []chunks.Run{{Ranks: 1, Size: 10, Hashes: []byte{byte(seq)}}},
	}
	for _, f := range change {
		f(b)
	}
	return b
}

func inL2(b *Batch)               { b.Tier, b.Backend = chunks.L2, "fs" }
func from(id string) func(*Batch) { return func(b *Batch) { b.Instance = id } }
func lost(n int64) func(*Batch)   { return func(b *Batch) { b.Dropped = n } }
func part(n int64, more bool) func(*Batch) {
	return func(b *Batch) { b.Part, b.More = n, more }
}
func capacity(bytes, revision int64) func(*Batch) {
	return func(b *Batch) { b.Type, b.Capacity, b.Revision = Config, bytes, revision }
}

// held lists the placements as "hash tier instance".
func held(d *Directory) string {
	var all []string
	_, keys := d.Chunks().List(chunks.Filter{}, 0, 1000)
	for _, k := range keys {
		for _, p := range k.Placements {
			all = append(all, fmt.Sprintf("%d %v %s", k.Hash[0], p.Tier, p.Instance))
		}
	}
	return strings.Join(all, ", ")
}

// What LMCache's coordinator answered in the recorded scenario "gate", or should have.
func TestApply_Gate(t *testing.T) {
	d := &Directory{}
	d.Register(server("i1", 1), 0)
	for _, step := range []struct {
		about string
		batch *Batch
		want  Verdict
	}{
		{"the first has number 5", batch(100, 5, lost(3)), Applied},
		{"next", batch(100, 6, lost(3)), Applied},
		{"the same again", batch(100, 6, lost(3)), Duplicate},
		{"older, never seen", batch(100, 2), Late},
		{"two missing", batch(100, 9, lost(3)), Applied},
		{"a missing one arrives late", batch(100, 7), Late},
		{"and again", batch(100, 7), Late},
		{"4 events lost", batch(100, 10, lost(7)), Applied},
		{"the count of lost events falls", batch(100, 11), Applied},
		{"l2", batch(100, 12, inL2), Applied},
		{"an old run", batch(99, 50), Stale},
		{"another server", batch(1, 1, from("i2")), Applied},
	} {
		expect(t, step.about, d.Apply(step.batch), step.want)
	}
	expect(t, "streams", d.Streams(), []Stream{{Instance: "i1", Incarnation: 100, Seq: 12, Gap: true, Missing: 2,
		Dropped: 4}, {Instance: "i2", Incarnation: 1, Seq: 1}})

	expect(t, "restart", d.Apply(batch(200, 1)), Applied)
	expect(t, "l1 of the old run is gone", held(d), "1 l1 i1, 1 l1 i2, 12 l2 i1")
	expect(t, "the old run speaks again", d.Apply(batch(100, 14)), Stale)
	expect(t, "restart, the first has number 3", d.Apply(batch(300, 3, lost(2))), Applied)
	expect(t, "its stream", d.Streams()[0],
		Stream{Instance: "i1", Incarnation: 300, Seq: 3, Gap: true, Missing: 2, Dropped: 2})
	expect(t, "counts", d.Counts(), Counts{Applied: 9, Duplicate: 1, Late: 3, Stale: 2, Missing: 4, Dropped: 6})

	expect(t, "a clock that was set back", d.Apply(batch(250, 1)), Stale)
	d.Register(server("i1", 2), 0)
	expect(t, "the same after it has registered", d.Apply(batch(250, 1)), Applied)
	expect(t, "what ended before", d.Apply(batch(300, 4)), Stale)
	expect(t, "what ended long before", d.Apply(batch(100, 15)), Stale)
	expect(t, "l1 of the new run", held(d), "1 l1 i1, 1 l1 i2, 12 l2 i1")
}

// A server restarts with a clock that was set back, and registers. Only then late reports of the
// processes before arrive, such as those that a relay had on disk.
func TestApply_LateBeforeASlowClock(t *testing.T) {
	d, sent := &Directory{}, func(at registry.Micros) func(*Batch) { return func(b *Batch) { b.Sent = at } }
	register := func(lease uint64, at registry.Micros) {
		r := server("i1", lease)
		r.At = at
		d.Register(r, 0)
	}
	register(1, 100)
	expect(t, "the first process", d.Apply(batch(100, 1, sent(110))), Applied)
	register(2, 200)
	register(3, 300)
	expect(t, "late, of the first", d.Apply(batch(100, 2, sent(120), inL2)), Applied)
	expect(t, "late, of the second, unheard of until now", d.Apply(batch(200, 1, sent(220), inL2)), Applied)
	expect(t, "the third, whose clock was set back", d.Apply(batch(50, 1, sent(60))), Applied)
	expect(t, "held", held(d), "1 l1 i1, 1 l2 i1, 2 l2 i1")
	expect(t, "what ended before", d.Apply(batch(200, 2, sent(230))), Stale)

	register(4, 400)
	expect(t, "a process that registered, because it was forgotten, and goes on",
		d.Apply(batch(50, 2, sent(410))), Applied)
	expect(t, "an old one", d.Apply(batch(40, 1, sent(45))), Stale)
}

// Nothing was heard of a process while it lived. Its late report is taken for that of a new one, and ends the one
// that lives, which goes on reporting.
func TestApply_TheLivingProcessComesBack(t *testing.T) {
	const ghost, living = 900, 1000 // their incarnations, which are when they started
	d := &Directory{}
	registerAt(d, 1000)
	expect(t, "the living one", reportAt(d, living, 1, 1001, 1001), Applied)
	registerAt(d, 1010)
	expect(t, "the late report", reportAt(d, ghost, 1, ghost+1, 1011), Applied)
	expect(t, "without a time, as below level 3", reportAt(d, living, 2, 1012, 0), Stale)
	expect(t, "what has waited proves nothing", reportAt(d, living, 2, 1012, 1043), Stale)
	expect(t, "a new report", reportAt(d, living, 3, 1044, 1044), Applied)
	expect(t, "the next late one", reportAt(d, ghost, 2, ghost+2, 1045), Stale)
	expect(t, "the next", reportAt(d, living, 4, 1046, 1046), Applied)
	expect(t, "held", held(d), "3 l1 i1, 4 l1 i1")
	expect(t, "what it held before is known to be missing", d.Streams()[0].Gap, true)
}

// registerAt registers i1 at a time in seconds.
func registerAt(d *Directory, at int64) {
	r := server("i1", uint64(at))
	r.At = registry.Micros(at * 1e6)
	d.Register(r, 0)
}

// reportAt applies a batch of i1 that was sent and proposed at these times in seconds.
func reportAt(d *Directory, incarnation, seq, sent, proposed int64) Verdict {
	return d.ApplyAt(batch(incarnation, seq, func(b *Batch) { b.Sent = registry.Micros(sent * 1e6) }), proposed)
}

// A process that has reported since the registration keeps its stream, however recent another one's batch looks.
func TestApply_WhoHasReportedKeepsItsStream(t *testing.T) {
	type times struct{ sent, proposed int64 }
	for name, c := range map[string]struct{ first, ofTheNew, late times }{
		"the server's clock is a minute ahead":       {times{1050, 990}, times{1070, 1010}, times{1060, 1035}},
		"it is 8 s ahead, and the entry has waited":  {times{998, 990}, times{1048, 1040}, times{1008, 1000}},
		"both live, and the new one has been silent": {times{990, 990}, times{1006, 1006}, times{1040, 1040}},
	} {
		d := &Directory{}
		registerAt(d, 900)
		reportAt(d, 100, 1, c.first.sent, c.first.proposed)
		registerAt(d, 1005)
		expect(t, name, reportAt(d, 200, 1, c.ofTheNew.sent, c.ofTheNew.proposed), Applied)
		expect(t, name, reportAt(d, 100, 2, c.late.sent, c.late.proposed), Stale)
		expect(t, name, held(d), "1 l1 i1")
	}
}

// What is recent does not bring back a process that has ended, nor do two that live take turns.
func TestApply_RecentReportsOfAnEndedProcess(t *testing.T) {
	for name, c := range map[string]struct{ sent, ofTheNew, registered int64 }{
		"just before the restart":                  {995, 1001, 1000},
		"and the new process has a slow clock":     {995, 500, 1000},
		"and nobody knows the new process's clock": {1002, 0, 1000},
		"both live":                              {1002, 1001, 1000},
		"the new process has not registered yet": {995, 1001, 100},
	} {
		d, r := &Directory{}, server("i1", 1)
		r.At = registry.Micros(c.registered * 1e6)
		d.Register(r, 0)
		sent := func(at int64) func(*Batch) { return func(b *Batch) { b.Sent = registry.Micros(at * 1e6) } }
		d.ApplyAt(batch(100, 1, sent(990)), 990)
		expect(t, name, d.ApplyAt(batch(200, 1, sent(c.ofTheNew)), 1001), Applied)
		expect(t, name, d.ApplyAt(batch(100, 2, sent(c.sent)), 1002), Stale)
	}
}

func TestApply_Departure(t *testing.T) {
	d := &Directory{}
	d.Register(server("i1", 1), 0)
	d.Apply(batch(100, 1, capacity(1000, 1)))
	d.Apply(batch(100, 2))
	d.Apply(batch(100, 3, inL2))
	expect(t, "capacities", len(d.Capacities()), 1)
	expect(t, "it leaves", d.Deregister("i1", 1, 0), true)
	expect(t, "held", held(d), "3 l2 i1")
	expect(t, "capacities", len(d.Capacities()), 0)
	expect(t, "streams", len(d.Streams()), 0)
	expect(t, "late flush, l1", d.Apply(batch(100, 4)), Stale)
	expect(t, "late flush, l2", d.Apply(batch(100, 5, inL2)), Applied)
	expect(t, "late capacity, l1", d.Apply(batch(100, 6, capacity(1000, 2))), Stale)
	expect(t, "late capacity, l2", d.Apply(batch(100, 7, inL2, capacity(1000, 2))), Stale)
	expect(t, "streams", d.Streams(), []Stream{{Instance: "i1", Incarnation: 100, Seq: 7}})

	expect(t, "the same process registers", d.Register(server("i1", 2), 0), Registered{})
	expect(t, "its l1 counts again", d.Apply(batch(100, 8)), Applied)
	expect(t, "but is not complete", d.Streams()[0].Gap, true)
	d.Deregister("i1", 2, 0)
	expect(t, "a new process, not registered", d.Apply(batch(200, 1)), Applied)
	expect(t, "held", held(d), "1 l1 i1, 3 l2 i1, 5 l2 i1")
	expect(t, "it was not registered", d.Deregister("i1", 0, 0), false)
	expect(t, "it has left all the same", d.Apply(batch(200, 2, inL2, capacity(1000, 1))), Stale)
	expect(t, "held", held(d), "3 l2 i1, 5 l2 i1")
}

func TestApply_FirstFlushAfterDeparture(t *testing.T) {
	d := &Directory{}
	d.Register(server("i1", 1), 0)
	d.Deregister("i1", 1, 0)
	expect(t, "its first flush", d.Apply(batch(100, 1)), Stale)
	expect(t, "the next", d.Apply(batch(100, 2)), Stale)
	expect(t, "l2", d.Apply(batch(100, 3, inL2)), Applied)
	expect(t, "a new process", d.Apply(batch(101, 1)), Applied)
	expect(t, "held", held(d), "1 l1 i1, 3 l2 i1")

	d.Register(server("i3", 3), 0)
	d.Deregister("i3", 3, 0)
	d.Expire(nil, nil, 23*hour)
	expect(t, "after 23 hours", d.Apply(batch(100, 1, from("i3"))), Stale)
	expect(t, "to be forgotten", d.Forgotten(24*hour), true)
	d.Expire(nil, nil, 24*hour)
	expect(t, "after a day", d.Apply(batch(100, 1, from("i3"))), Applied)
}

func TestApply_Expiry(t *testing.T) {
	d := &Directory{}
	d.Register(server("i1", 1), 0)
	d.Apply(batch(100, 1, capacity(1000, 1)))
	d.Apply(batch(100, 2))
	d.Apply(batch(100, 3, inL2))
	d.Apply(batch(1, 1, from("i2")))
	speakers := d.Speakers()
	expect(t, "speakers", len(speakers), 2)
	d.Expire([]uint64{1}, speakers, 0)
	expect(t, "l1 of both is hidden", held(d), "3 l2 i1")
	expect(t, "capacities", len(d.Capacities()), 0)
	expect(t, "it lives", d.Apply(batch(100, 4)), Applied)
	expect(t, "and has what it had", held(d), "2 l1 i1, 3 l2 i1, 4 l1 i1")
	expect(t, "a repeat is no sign of life", d.Apply(batch(1, 1, from("i2"))), Duplicate)
	expect(t, "held", held(d), "2 l1 i1, 3 l2 i1, 4 l1 i1")
	d.Register(server("i2", 2), 0)
	expect(t, "the other registers", held(d), "1 l1 i2, 2 l1 i1, 3 l2 i1, 4 l1 i1")

	at := d.Speakers()
	d.Apply(batch(100, 5))
	d.Expire(nil, at, hour)
	expect(t, "one has spoken since it was judged, the other is registered", held(d),
		"1 l1 i2, 2 l1 i1, 3 l2 i1, 4 l1 i1, 5 l1 i1")
	d.Expire([]uint64{2}, d.Speakers(), 2*hour)
	d.Expire(nil, nil, 3*hour-1)
	d.Register(server("i2", 3), 0)
	d.Expire(nil, nil, 3*hour)
	expect(t, "after an hour", d.Apply(batch(100, 6)), Applied)
	expect(t, "held", held(d), "1 l1 i2, 3 l2 i1, 6 l1 i1")
}

func TestApply_Parts(t *testing.T) {
	d := &Directory{}
	expect(t, "first part", d.Apply(batch(1, 1, part(0, true))), Applied)
	expect(t, "again", d.Apply(batch(1, 1, part(0, true))), Duplicate)
	expect(t, "last part", d.Apply(batch(1, 1, part(1, false))), Applied)
	expect(t, "again", d.Apply(batch(1, 1, part(1, false))), Duplicate)
	expect(t, "next", d.Apply(batch(1, 2, part(0, true))), Applied)
	expect(t, "no gap", d.Streams()[0], Stream{Instance: "i1", Incarnation: 1, Seq: 2})
	expect(t, "a part is missing", d.Apply(batch(1, 2, part(2, false))), Applied)
	expect(t, "a gap", d.Streams()[0], Stream{Instance: "i1", Incarnation: 1, Seq: 2, Gap: true, Missing: 1})
	expect(t, "it comes late", d.Apply(batch(1, 2, part(1, true))), Late)
	expect(t, "the end of a batch is missing", d.Apply(batch(1, 3, part(0, true))), Applied)
	expect(t, "next", d.Apply(batch(1, 4)), Applied)
	expect(t, "one more", d.Streams()[0].Missing, int64(2))
}

func TestApply_Capacities(t *testing.T) {
	d := &Directory{}
	seq := int64(0)
	declare := func(incarnation, revision int64, backend string, bytes int64) Verdict {
		seq++
		return d.Apply(batch(incarnation, seq, capacity(bytes, revision), func(b *Batch) { b.Backend = backend }))
	}
	show := func() (s string) {
		for _, c := range d.Capacities() {
			s += fmt.Sprintf("%s %d ", c.Backend, c.Bytes)
		}
		return s
	}
	declare(1, 3, "a", 1)
	declare(1, 3, "b", 2)
	expect(t, "one revision", show(), "a 1 b 2 ")
	declare(1, 2, "c", 3)
	expect(t, "an older one", show(), "a 1 b 2 ")
	declare(1, 4, "b", 5)
	expect(t, "a newer one", show(), "b 5 ")
	d.Apply(batch(2, 1))
	expect(t, "a new process has said nothing yet", show(), "b 5 ")
	declare(2, 1, "c", 6)
	expect(t, "a new process", show(), "c 6 ")
	for i := range MaxCapacities - 1 {
		declare(2, 1, fmt.Sprint(i), 6)
	}
	expect(t, "too many", declare(2, 1, "x", 6), Refused)
	expect(t, "another revision", declare(2, 2, "x", 6), Applied)
}

func TestApply_ManyStreams(t *testing.T) {
	d := &Directory{}
	for i := range MaxStreams - 1 {
		d.Apply(batch(1, 1, from(fmt.Sprint(i)), func(b *Batch) { b.Type = Access }))
	}
	d.Apply(batch(1, 1, from("away")))
	expect(t, "one too many", d.Apply(batch(1, 1, from("x"))), Refused)
	expect(t, "a known one", d.Apply(batch(1, 2, from("7"))), Applied)
	for _, s := range d.Speakers() {
		if s.Instance == "away" {
			d.Expire(nil, []Speaker{s}, hour)
		}
	}
	expect(t, "instead of one that is away", d.Apply(batch(1, 1, from("x"))), Applied)
	expect(t, "which has to begin anew", d.Apply(batch(1, 1, from("away"))), Refused)
}

// retold is section 4.3 of the reference, with this plane's decisions, told as plainly as
// possible: it remembers everything.
type retold struct {
	registered, left, silent, renewed bool
	incarnation                       int64
	since                             registry.Micros
	ended                             map[int64]bool
	seen                              map[Place]bool
	whole                             map[int64]bool // the last part was seen
	newest                            Place          // the last one, and whether more of it follows
	more                              bool
	l1                                map[byte]bool
}

func (r *retold) apply(b *Batch) Verdict {
	if r.seen == nil { // never heard of, or left before its first report
		r.incarnation, r.seen, r.whole, r.l1 = b.Incarnation, map[Place]bool{}, map[int64]bool{}, map[byte]bool{}
	}
	if b.Incarnation != r.incarnation {
		if r.ended[b.Incarnation] || b.Incarnation < r.incarnation && !r.renewed {
			return Stale
		}
		if r.ended == nil {
			r.ended = map[int64]bool{}
		}
		r.ended[r.incarnation] = true
		*r = retold{registered: r.registered, incarnation: b.Incarnation, ended: r.ended, seen: map[Place]bool{},
			whole: map[int64]bool{}, l1: map[byte]bool{}}
	}
	at, barred := Place{b.Seq, b.Part}, r.left && b.Tier == chunks.L1
	old := !r.newest.before(at) || !r.more && b.Seq == r.newest.Seq
	switch {
	case barred:
		if !old {
			r.see(at, b.More)
		}
		return Stale
	case r.seen[at]:
		return Duplicate
	case old && r.whole[b.Seq]:
		return 0 // a part after the last one: nobody sends that
	case old:
		return Late
	}
	r.see(at, b.More)
	r.silent, r.renewed = false, false
	if b.Tier == chunks.L1 {
		r.l1[byte(b.Seq)] = true
	}
	return Applied
}

func (r *retold) see(at Place, more bool) {
	r.seen[at], r.newest, r.more = true, at, more
	r.whole[at.Seq] = !more
}

func TestApply_AsRetold(t *testing.T) {
	for seed := range uint64(60) {
		rnd := rand.New(rand.NewPCG(seed, 3))
		d, model, now, lease := &Directory{}, map[string]*retold{"a": {}, "b": {}}, registry.Micros(0), uint64(0)
		for step := range 150 {
			id := string(rune('a' + rnd.IntN(2)))
			r := model[id]
			now += hour / 4
			what := rnd.IntN(20)
			switch {
			case what == 0:
				lease++
				d.Register(server(id, lease), 0)
				if r.seen == nil {
					*r = retold{}
				} else {
					r.left, r.silent, r.renewed = false, false, true
				}
				r.registered = true
			case what == 1:
				if d.Known(id) {
					r.left, r.silent, r.renewed, r.since, r.l1 = true, true, false, now, map[byte]bool{}
				}
				d.Deregister(id, 0, now)
				r.registered = false
			case what < 4:
				s, _ := d.Server(id)
				d.Expire([]uint64{s.Lease},
					slices.DeleteFunc(d.Speakers(), func(s Speaker) bool { return s.Instance != id }), now)
				if !r.silent {
					r.silent, r.since = true, now
				}
				r.registered = false
				for _, r := range model {
					if r.silent && (r.left && now-r.since >= 24*hour || !r.left && now-r.since >= hour) {
						*r = retold{registered: r.registered}
					}
				}
			default:
				b := batch(int64(1+rnd.IntN(3)), int64(1+rnd.IntN(30)), from(id),
					part(int64(rnd.IntN(2)), rnd.IntN(2) == 0))
				if rnd.IntN(3) == 0 {
					inL2(b)
				}
				if r.seen != nil && rnd.IntN(3) > 0 { // what is likely
					b.Incarnation, b.Seq = r.incarnation, r.newest.Seq+int64(rnd.IntN(3))
					b.Seq = max(b.Seq, 1)
					b.Runs[0].Hashes[0] = byte(b.Seq)
				}
				want := r.apply(b)
				got := d.Apply(b)
				if c, ok := d.streams.get(id); ok && want == Late && len(c.Holes) == maxHoles {
					want = 0 // the oldest are forgotten
				}
				if want != 0 && got != want {
					t.Fatalf("seed %d, step %d: %d for %+v, want %d", seed, step, got, b, want)
				}
			}
			if what >= 4 && step%8 != 0 {
				continue
			}
			var want, got []string
			for id, r := range model {
				for hash := range maps.Keys(r.l1) {
					if !r.silent {
						want = append(want, fmt.Sprintf("%d l1 %s", hash, id))
					}
				}
			}
			for _, one := range strings.Split(held(d), ", ") {
				if strings.Contains(one, "l1") {
					got = append(got, one)
				}
			}
			slices.Sort(want)
			if slices.Sort(got); !slices.Equal(got, want) {
				t.Fatalf("seed %d, step %d (%d): in L1 is %v, want %v", seed, step, what, got, want)
			}
		}
	}
}
