package chunks

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"

	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
	"golang.org/x/sys/unix"
)

const (
	began      = 29_000_000 // in minutes
	placements = 10_000_000
	batch      = 1024
)

// fleet is a full table: each chunk is in L1 and L2 of one of 16 servers.
type fleet struct {
	*Table
	memory *hugemem.Region
	world  []Part
	ranks  int
	chunks int
	hashes []byte // of one batch
}

func (f *fleet) holder(server int, tier Tier) Holder {
	return Holder{Instance: fmt.Sprint("server-", server%16), Incarnation: 1, Tier: tier, Backend: "b"}
}

// batch returns the hashes of a batch, the same ones for the same number.
func (f *fleet) batch(n int) []byte {
	r := rand.New(rand.NewPCG(uint64(n), 2))
	f.hashes = f.hashes[:0]
	for range batch * 4 {
		f.hashes = binary.LittleEndian.AppendUint64(f.hashes, r.Uint64())
	}
	return f.hashes
}

func (f *fleet) run(hashes []byte) []Run {
	return []Run{{Ranks: f.world[0].All, Size: 1 << 20, Times: 1, Hashes: hashes}}
}

func (f *fleet) families() []Family { return []Family{f.world[0].Family} }

func newFleet(ranks int) *fleet {
	f := &fleet{memory: hugemem.New(), ranks: ranks, world: World(Family{Model: "model", Width: 32}, ranks),
		chunks: placements / 2 / ranks}
	f.Table = New(Options{Memory: f.memory})
	return f
}

func (f *fleet) fill() {
	f.SetMinute(began)
	for n := range f.chunks / batch {
		runs := f.run(f.batch(n))
		f.Store(f.holder(n, L1), f.families(), runs)
		f.Store(f.holder(n, L2), f.families(), runs)
	}
}

var fleets = map[int]*fleet{}

func full(ranks int) *fleet {
	if fleets[ranks] == nil {
		fleets[ranks] = newFleet(ranks)
		fleets[ranks].fill()
	}
	return fleets[ranks]
}

func eachSize(b *testing.B, do func(b *testing.B, ranks int)) {
	for _, ranks := range []int{1, 8} {
		b.Run(fmt.Sprintf("ranks=%d", ranks), func(b *testing.B) { do(b, ranks) })
	}
}

// clock adds up processor time, so that other programs matter less. Each sum becomes a metric.
type clock struct {
	*testing.B
	last int64
	sums map[string]float64
}

func newClock(b *testing.B) *clock {
	runtime.LockOSThread()
	return &clock{b, now(), map[string]float64{}}
}

func now() int64 {
	var t unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t); err != nil {
		panic(err)
	}
	return t.Nano()
}

// lap adds the time since the last call to a metric, a part for each of n things.
func (c *clock) lap(what string, n int) {
	if what != "" {
		c.sums[what] += float64(now()-c.last) / float64(n)
	}
	c.last = now()
}

func (c *clock) report() {
	runtime.UnlockOSThread()
	c.ReportMetric(0, "ns/op")
	for what, ns := range c.sums {
		c.ReportMetric(ns/float64(c.N), what)
	}
}

func BenchmarkFill(b *testing.B) {
	eachSize(b, func(b *testing.B, ranks int) {
		c := newClock(b)
		for b.Loop() {
			f := newFleet(ranks)
			c.lap("", 1)
			f.fill()
			c.lap("ns/placement", placements)
			b.ReportMetric(float64(f.Bytes())/placements, "B/placement")
			fleets[ranks] = f
		}
		c.report()
	})
}

// BenchmarkChanges changes random chunks of the full table, in batches of 1 024.
func BenchmarkChanges(b *testing.B) {
	eachSize(b, func(b *testing.B, ranks int) {
		f, c, n := full(ranks), newClock(b), 0
		for b.Loop() {
			n = (n + 7919) % (f.chunks / batch)
			h, runs := f.holder(n, L1), f.run(f.batch(n))
			c.lap("", 1)
			f.Store(h, f.families(), runs)
			c.lap("ns/store-again", batch*ranks)
			n = (n + 7919) % (f.chunks / batch)
			h, runs = f.holder(n, L1), f.run(f.batch(n))
			c.lap("", 1)
			f.Delete(h, f.families(), runs)
			c.lap("ns/delete", batch*ranks)
			for rank := range ranks {
				f.Store(h, f.families(), []Run{{Ranks: 1 << rank, Size: 1 << 20, Hashes: runs[0].Hashes}})
			}
			c.lap("ns/store-rank-by-rank", batch*ranks)
			n = (n + 7919) % (f.chunks / batch)
			runs = f.run(f.batch(n))
			c.lap("", 1)
			f.Access(L2, f.families(), runs)
			c.lap("ns/access-of-a-chunk", batch)
		}
		c.report()
	})
}

func BenchmarkLookup(b *testing.B) {
	eachSize(b, func(b *testing.B, ranks int) {
		f, c, n := full(ranks), newClock(b), 0
		var found Found
		var prefixes []Prefix
		for b.Loop() {
			n = (n + 7919) % (f.chunks / batch)
			hashes := f.batch(n)[:128*32]
			c.lap("", 1)
			f.Lookup(f.world[0].Family, hashes, &found)
			c.lap("ns/lookup-of-a-chunk", 128)
			if len(found.Chunks) != 128 || len(found.Chunks[127].Copies) != 2 {
				b.Fatalf("%+v", found.Chunks)
			}
			n = (n + 7919) % (f.chunks / batch)
			hashes = f.batch(n)[:128*32]
			c.lap("", 1)
			prefixes = f.Match(f.world, hashes, prefixes)
			c.lap("ns/match-of-a-chunk", 128)
			if len(prefixes) != 1 || prefixes[0].Chunks != 128 {
				b.Fatalf("%+v", prefixes)
			}
		}
		c.report()
	})
}

func BenchmarkScans(b *testing.B) {
	servers := map[string]bool{}
	for i := range 16 {
		servers[fmt.Sprint("server-", i)] = true
	}
	eachSize(b, func(b *testing.B, ranks int) {
		f, c := full(ranks), newClock(b)
		for b.Loop() {
			c.lap("", 1)
			f.Keys()
			c.lap("ns/keys", 1)
			f.List(Filter{}, f.chunks/2, 100)
			c.lap("ns/list", 1)
			n := 0
			for range oldest(f.Table, "") {
				if n++; n == 10_000 {
					break
				}
			}
			c.lap("ns/oldest-10000", 1)
			f.Usage()
			c.lap("ns/usage", 1)
			f.Worth(servers, began+1, 60)
			c.lap("ns/worth", 1)
			f.Worth(servers, began+100, 60) // of what nobody has used lately
			c.lap("ns/worth-of-old", 1)
		}
		c.report()
	})
}

func BenchmarkSnapshot(b *testing.B) {
	eachSize(b, func(b *testing.B, ranks int) {
		f, c := full(ranks), newClock(b)
		for b.Loop() {
			c.lap("", 1)
			snapshot := f.Snapshot()
			c.lap("ns/snapshot", 1)
			for range snapshot.Pages() {
			}
			c.lap("ns/read", 1)
			snapshot.Release()
			snapshot = f.Snapshot()
			l := NewLoader(Options{Memory: hugemem.New()})
			c.lap("", 1)
			for p := range snapshot.Pages() {
				if err := l.Load(p); err != nil {
					b.Fatal(err)
				}
			}
			c.lap("ns/read-and-load", 1)
			snapshot.Release()

			snapshot = f.Snapshot()
			runs := f.run(f.batch(1))
			c.lap("", 1)
			f.Access(L2, f.families(), runs)
			c.lap("ns/first-access-of-a-chunk", batch)
			snapshot.Release()
		}
		c.report()
	})
}

func BenchmarkDrop(b *testing.B) {
	eachSize(b, func(b *testing.B, ranks int) {
		f := full(ranks)
		delete(fleets, ranks)
		c := newClock(b)
		for b.Loop() {
			c.lap("", 1)
			f.Drop("server-0")
			c.lap("ns/drop", 1)
			f.Sweep(int(f.rows.End()))
			c.lap("ns/sweep-of-a-row", int(f.rows.End()))
			for n := 0; n < f.chunks/batch; n += 16 {
				f.Store(f.holder(n, L1), f.families(), f.run(f.batch(n)))
			}
		}
		c.report()
	})
}
