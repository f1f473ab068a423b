package mpfsm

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
	if want := []string{ // Each run is "tenant/rank mask:number of hashes".
		"tenant-0/3:5000 tenant-0/1:1 tenant-0/2:1 tenant-0/3:1868 ",
		"tenant-0/3:3131 tenant-1/3:3739 ",
		"tenant-1/3:6261 tenant-2/3:609 ",
		"tenant-2/3:6872 ",
		"tenant-2/3:2519 ",
	}; !slices.Equal(got, want) {
		t.Errorf("got parts %q, want %q", got, want)
	}
}

// maxPartBytes is the size to which TestSplitBatch_PartsFitAndEqualTheBatch splits.
const maxPartBytes = 100_000

// batchShape describes a batch of stores.
type batchShape struct {
	tenants int
	chunks  int // per tenant
	tokens  int // the number of token IDs per chunk, or 0 for none
}

func (s batchShape) batch() directory.Batch {
	b := directory.Batch{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs",
		Seq: 1, Type: directory.Store}
	hashWidths := []int{16, 24, 32}
	for tenant := range s.tenants {
		width := hashWidths[tenant%len(hashWidths)]
		b.Families = append(b.Families, chunks.Family{Model: "meta-llama/Llama-3.1-70B-Instruct",
			Salt: fmt.Sprintf("tenant-%032d", tenant), Ranks: chunks.KVRank(1, 0), Width: width})
		run := chunks.Run{Family: tenant, Ranks: 1, Size: 10}
		for chunk := range s.chunks {
			hash := fmt.Appendf(nil, "%0*d", width, tenant*s.chunks+chunk)
			run.Hashes = append(run.Hashes, hash...)
			if s.tokens > 0 {
				b.Contents = append(b.Contents, directory.ChunkTokens{Hash: hash, Tokens: make([]uint32, s.tokens)})
			}
		}
		b.Runs = append(b.Runs, run)
	}
	return b
}

func TestSplitBatch_PartsFitAndEqualTheBatch(t *testing.T) {
	for name, shape := range map[string]batchShape{
		"one tenant":                {tenants: 1, chunks: 20_000},
		"many tenants":              {tenants: 5_000, chunks: 1},
		"many with some chunks":     {tenants: 3_000, chunks: 7},
		"contents":                  {tenants: 1, chunks: 1_000, tokens: 256},
		"contents of many tenants":  {tenants: 2_000, chunks: 2, tokens: 16},
		"small, with contents":      {tenants: 1, chunks: 1, tokens: 256},
		"contents that fit nowhere": {tenants: 1, chunks: 10, tokens: maxPartBytes},
	} {
		t.Run(name, func(t *testing.T) {
			b := shape.batch()
			parts := SplitBatch(b, maxPartBytes)
			checkPartsEqualBatch(t, shape, b, parts)
			checkPartsAreInterchangeable(t, shape, b, parts)
		})
	}
}

// checkPartsEqualBatch checks that each part fits into an entry, and that together they have the keys of the batch,
// and those of its token IDs that fit.
func checkPartsEqualBatch(t *testing.T, shape batchShape, b directory.Batch, parts []directory.Batch) {
	t.Helper()
	const maxOverheadPerPart = 1000 // bytes
	dir := &directory.Directory{}
	totalBytes := 0
	var keys []chunks.Key
	for i := range parts {
		size := len(oldEvents(0, parts[i:i+1]))
		if size > maxPartBytes+batchCost {
			t.Errorf("part %d: got %d bytes, want it to fit into an entry", i, size)
		}
		totalBytes += size
		keys = append(keys, keysOf(parts[i].Families, parts[i].Runs)...)
		dir.Apply(&parts[i])
	}
	if limit := EventsSize(&b) + len(parts)*maxOverheadPerPart; totalBytes > limit {
		t.Errorf("got %d bytes in %d parts, want at most %d", totalBytes, len(parts), limit)
	}
	if !reflect.DeepEqual(keys, keysOf(b.Families, b.Runs)) {
		t.Error("got other keys in the parts, want the keys of the batch")
	}
	tokensFit := shape.tokens < maxPartBytes
	for i := range b.Contents {
		if _, known := dir.ChunkTokens(b.Contents[i].Hash); known != tokensFit {
			t.Fatalf("chunk %d: got known token IDs = %t, want %t", i, known, tokensFit)
		}
	}
}

// checkPartsAreInterchangeable lets one replica commit some of the parts. A second replica, which has received the
// batch without token IDs, then commits all of its own parts. No key may be lost, and the stream must have no gap.
func checkPartsAreInterchangeable(t *testing.T, shape batchShape, b directory.Batch, parts []directory.Batch) {
	t.Helper()
	withoutTokens := b
	withoutTokens.Contents = nil
	otherParts := SplitBatch(withoutTokens, maxPartBytes)
	wantKeys := int64(shape.tenants * shape.chunks)
	for committed := range parts {
		if committed > 3 && committed < len(parts)-3 { // Trying both ends is enough.
			continue
		}
		dir := &directory.Directory{}
		for i := range committed {
			dir.Apply(&parts[i])
		}
		for i := range otherParts {
			dir.Apply(&otherParts[i])
		}
		dir.Apply(&directory.Batch{Holder: b.Holder, Seq: 2, Type: directory.Access})
		if s := dir.Streams()[0]; s.Gap || s.Seq != 2 || dir.Chunks().Keys() != wantKeys {
			t.Errorf("after %d of %d parts: got stream %+v and %d keys, want batch 2 without a gap and %d keys",
				committed, len(parts), s, dir.Chunks().Keys(), wantKeys)
		}
	}
}
