package prefixstore

import (
	"encoding/binary"
	"path/filepath"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// BenchmarkPut compares the store with bbolt, the embedded store that kvctrl already links. Both take chunks of 256
// tokens with random hashes, and neither syncs. Run it with -benchtime 256000x.
func BenchmarkPut(b *testing.B) {
	run := func(b *testing.B, put func(batch []Chunk)) {
		random := seeded()
		batch := withoutParents(extend(random, nil, 1000))
		began := testutil.CPUTime()
		for left := b.N; left > 0; left -= len(batch) {
			for i := range batch {
				binary.LittleEndian.PutUint64(batch[i].Hash, random.Uint64())
				batch[i].ParentKnown = true
			}
			put(batch[:min(left, len(batch))])
		}
		b.ReportMetric(float64(testutil.CPUTime()-began)/float64(b.N), "cpu-ns/op")
	}
	b.Run("store", func(b *testing.B) {
		s := newStore(b, Options{Memory: 64 << 20})
		run(b, func(batch []Chunk) { putAll(s, batch) })
	})
	b.Run("bbolt", func(b *testing.B) {
		db, err := bbolt.Open(filepath.Join(b.TempDir(), "bolt"), 0o600,
			&bbolt.Options{NoSync: true, NoGrowSync: true, NoFreelistSync: true, FreelistType: bbolt.FreelistMapType})
		if err != nil {
			b.Fatal(err)
		}
		defer db.Close()
		run(b, func(batch []Chunk) {
			if err := db.Update(func(tx *bbolt.Tx) error {
				bucket, err := tx.CreateBucketIfNotExists([]byte("chunks"))
				for i := 0; i < len(batch) && err == nil; i++ {
					err = bucket.Put(batch[i].Hash, batch[i].Packed)
				}
				return err
			}); err != nil {
				b.Fatal(err)
			}
		})
	})
}

// BenchmarkCheckpoint writes and loads a checkpoint of prompts with 10 chunks. The cost does not depend on the number
// of tokens, so a chunk has only 4. Run it with -benchtime 3000000x.
func BenchmarkCheckpoint(b *testing.B) {
	d, random := newDataDir(b), seeded()
	s := d.start(Options{Memory: 64 << 20}, "")
	c := Chunk{Hash: make([]byte, 32), Packed: make([]byte, 12), Width: 3, ParentKnown: true}
	for i := range b.N {
		c.Parent = append(c.Parent[:0], c.Hash...)
		if i%10 == 0 {
			c.Parent = c.Parent[:0]
		}
		binary.LittleEndian.PutUint64(c.Hash, random.Uint64())
		s.Put(&c)
	}
	began := testutil.CPUTime()
	takeSnapshot(b, s, d.file("a"), nil)
	written := testutil.CPUTime()
	if got := d.start(Options{}, "a").Stats().Chunks; got != b.N {
		b.Fatalf("got %d chunks, want %d", got, b.N)
	}
	b.ReportMetric(float64(written-began)/float64(b.N), "write-cpu-ns/op")
	b.ReportMetric(float64(testutil.CPUTime()-written)/float64(b.N), "load-cpu-ns/op")
}
