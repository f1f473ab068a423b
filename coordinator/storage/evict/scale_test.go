package evict_test

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// reporter writes the events of a simulated server straight into the index, for contents that its model cannot hold:
// millions of keys, or those of a second adapter.
type reporter struct {
	f *fleet
	chunks.Holder
	seq int64
}

func (f *fleet) addReporter() *reporter {
	s := f.addServerOn(f.NewStore("fs", 0), func(o *simulation.ServerOptions) { o.NoEvents = true })
	return &reporter{f: f, Instance: s.ID(), Incarnation: 1, Tier: chunks.L2, Backend: "fs"}
}

func (r *reporter) send(b directory.Batch) {
	r.seq++
	b.Seq = r.seq
	r.f.After(time.Second, func() {
		d, now := r.f.Directory(), r.f.Now().Unix()
		d.Chunks().SetMinute(now / 60)
		d.ApplyOrdered(&b, now)
		d.Chunks().SetMinute(0)
	})
}

// report sends an event for each of the concatenated 8-byte hashes.
func (r *reporter) report(event directory.EventType, hashes []byte) {
	r.send(directory.Batch{
		Holder: r.Holder, Type: event,
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 8}},
		Runs:     []chunks.Run{{Ranks: 1, Size: chunkBytes, Times: 1, Hashes: hashes}},
	})
}

func hashesOf(first, end int) (hashes []byte) {
	for n := first; n < end; n++ {
		hashes = binary.BigEndian.AppendUint64(hashes, uint64(n))
	}
	return hashes
}

// fullPools returns a fleet with large pools whose chunks have been used in random order, and a function that stores
// further chunks in each pool and lets a second pass.
func fullPools(t testing.TB, pools, keysPerPool int) (f *fleet, write func(count int)) {
	f = newFleet(t)
	var reporters []*reporter
	byID := map[string]*reporter{}
	for range pools {
		r := f.addReporter()
		reporters, byID[r.Instance] = append(reporters, r), r
	}
	f.OnDelete(func(server string, keys []chunks.Key) {
		var hashes []byte
		for _, key := range keys {
			hashes = append(hashes, key.Hash...)
		}
		byID[server].report(directory.Delete, hashes)
		f.deleted += len(keys)
	})
	next := 0
	write = func(count int) {
		for _, r := range reporters {
			r.report(directory.Store, hashesOf(next, next+count))
			next += count
		}
		f.Run(time.Second)
	}

	const batch = 1000
	for range keysPerPool / batch {
		write(batch)
	}
	random := rand.New(rand.NewPCG(1, 0))
	for range pools * keysPerPool / batch {
		var hashes []byte
		for range batch {
			hashes = binary.BigEndian.AppendUint64(hashes, random.Uint64N(uint64(next)))
		}
		reporters[0].report(directory.Access, hashes)
		f.Run(10 * time.Millisecond)
	}
	f.Run(time.Second)
	return f, write
}

func TestLimit_DoesNotScanForEachRound(t *testing.T) {
	const batchesPerScan = 10 * 20_000 / 1024
	const wantKeys = 10 * 19_000 * 9 / 10 // Each pool is reduced to 90% of its limit.
	f, _ := fullPools(t, 10, 20_000)
	batches := 0
	f.ConfigureEviction(func(env *evict.Env) {
		env.Policy = limitOf(19_000)
		env.Stopping = func() bool { batches++; return false } // A scan calls it once per 1,024 rows.
	})
	f.Run(time.Minute)
	if scans := batches / batchesPerScan; scans != 1 || f.indexed() != wantKeys {
		t.Errorf("got %d scans and %d keys, want 1 scan for all pools and 171000 keys", scans, f.indexed())
	}
}

// BenchmarkHoldLimits holds 100 pools with 10 million keys at their limits, with expiry enabled, for ten minutes of
// virtual time. The CPU time includes applying the store and delete events, but not HTTP and Raft.
func BenchmarkHoldLimits(b *testing.B) {
	const pools, keysPerPool, seconds = 100, 100_000, 600
	for _, perSecond := range []int{10, 100} {
		b.Run(fmt.Sprintf("stores=%d/s", pools*perSecond), func(b *testing.B) {
			f, write := fullPools(b, pools, keysPerPool)
			policy := limitOf(keysPerPool)
			policy.MaxIdle = 7 * 24 * time.Hour
			f.enforce(policy)
			before := testutil.CPUTime()
			for b.Loop() {
				for range seconds {
					write(perSecond)
				}
			}
			b.ReportMetric(100*(testutil.CPUTime()-before).Seconds()/float64(seconds*b.N), "%core")
			b.ReportMetric(float64(f.deleted)/float64(seconds*b.N), "deletes/s")
			for _, pool := range evict.ListPools(f.Directory().Chunks(), nil) {
				if pool.Keys > int64(keysPerPool+10*perSecond) || pool.Keys < keysPerPool*7/10 {
					b.Errorf("got %d keys in %v, with a limit of %d", pool.Keys, pool.Pool, keysPerPool)
				}
			}
		})
	}
}
