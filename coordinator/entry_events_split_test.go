package coordinator

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
)

func TestSplitBatch_SplitsWhereTheFormatSpecifies(t *testing.T) {
	var entries []string
	for rank := range 2 {
		for i := range 30_000 {
			tenant, size := i/10_000, 1
			if i == 5_000 { // its ranks have different sizes
				size += rank
			}
			entries = append(entries, fmt.Sprintf(`{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":%d,`+
				`"object_group_id":0,"cache_salt":"tenant-%d"},"size_bytes":%d,"token_ids":[],"token_offset":0}`,
				i, chunks.KVRank(2, rank), tenant, size))
		}
	}
	batches, err := wire.ReadEvents([]byte(`{"batches":[{"instance_id":"a","incarnation":1,"seq":1,`+
		`"event_type":"store","tier":"l2","backend":"fs","entries":[`+strings.Join(entries, ",")+`]}]}`), nil)
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, p := range SplitBatch(batches[0], PartSize) {
		text := ""
		for _, r := range p.Runs {
			text += fmt.Sprintf("%s/%x:%d ", p.Families[r.Family].Salt, r.Ranks, len(r.Hashes)/32)
		}
		got = append(got, text)
	}
	if want := []string{ // ranks in hexadecimal, and how many hashes
		"tenant-0/3:5000 tenant-0/1:1 tenant-0/2:1 tenant-0/3:1868 ",
		"tenant-0/3:3131 tenant-1/3:3739 ",
		"tenant-1/3:6261 tenant-2/3:609 ",
		"tenant-2/3:6872 ",
		"tenant-2/3:2519 ",
	}; !slices.Equal(got, want) {
		t.Errorf("got parts %q, want %q", got, want)
	}
}

// The parts of two replicas must be interchangeable, even if the replicas received different token IDs.
func TestSplitBatch_PartsFitAndEqualTheBatch(t *testing.T) {
	const most = 100_000
	for name, c := range map[string]struct{ tenants, chunks, tokens int }{
		"one tenant":                {1, 20_000, 0},
		"many tenants":              {5_000, 1, 0},
		"many with some chunks":     {3_000, 7, 0},
		"contents":                  {1, 1_000, 256},
		"contents of many tenants":  {2_000, 2, 16},
		"small, with contents":      {1, 1, 256},
		"contents that fit nowhere": {1, 10, most},
	} {
		t.Run(name, func(t *testing.T) {
			b := directory.Batch{Holder: chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs"},
				Seq: 1, Type: directory.Store}
			for i := range c.tenants {
				b.Families = append(b.Families, chunks.Family{Model: "meta-llama/Llama-3.1-70B-Instruct",
					Salt: fmt.Sprintf("tenant-%032d", i), Ranks: 1<<24 | 1<<8, Width: 16 + i%3*8})
				r := chunks.Run{Family: i, Ranks: 1, Size: 10}
				for j := range c.chunks {
					hash := fmt.Appendf(nil, "%0*d", b.Families[i].Width, i*c.chunks+j)
					r.Hashes = append(r.Hashes, hash...)
					if c.tokens > 0 {
						b.Contents = append(b.Contents,
							directory.ChunkTokens{Hash: hash, Tokens: make([]uint32, c.tokens)})
					}
				}
				b.Runs = append(b.Runs, r)
			}
			bare := b
			bare.Contents = nil
			full, plain := SplitBatch(b, most), SplitBatch(bare, most)

			size, dir := 0, &directory.Directory{}
			var keys []chunks.Key
			for i := range full {
				n := len(EncodeEvents(0, full[i:i+1]))
				if n > most+batchCost {
					t.Errorf("part %d: got %d bytes, want it to fit into an entry", i, n)
				}
				size += n
				keys = append(keys, keysOf(full[i].Families, full[i].Runs)...)
				dir.Apply(&full[i])
			}
			if size > EventsSize(&b)+len(full)*1000 {
				t.Errorf("%d parts of together %d bytes, of a batch of %d", len(full), size, EventsSize(&b))
			}
			if !reflect.DeepEqual(keys, keysOf(b.Families, b.Runs)) {
				t.Error("got other keys in the parts, want the keys of the batch")
			}
			for i := range b.Contents {
				if _, known := dir.ChunkTokens(b.Contents[i].Hash); known != (c.tokens < most) {
					t.Fatalf("content %d is known: %t", i, known)
				}
			}

			for cut := range full { // one replica commits some parts, the next one all
				dir := &directory.Directory{}
				if cut > 3 && cut < len(full)-3 {
					continue
				}
				for i := range cut {
					dir.Apply(&full[i])
				}
				for i := range plain {
					dir.Apply(&plain[i])
				}
				next := directory.Batch{Holder: b.Holder, Seq: 2, Type: directory.Access}
				dir.Apply(&next)
				if s := dir.Streams()[0]; s.Gap || s.Seq != 2 || dir.Chunks().Keys() != int64(c.tenants*c.chunks) {
					t.Errorf("after %d of %d parts: %+v, %d keys", cut, len(full), s, dir.Chunks().Keys())
				}
			}
		})
	}
}
