package outbox

import (
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

// BenchmarkIngestWithTokenIDs measures one report of 100 new chunks from its JSON to the prefix store, without HTTP and
// without the disk of the Raft log.
func BenchmarkIngestWithTokenIDs(b *testing.B) {
	hasher, _ := tokens.New(tokens.Blake3, 256)
	random, ids := rand.New(rand.NewPCG(1, 2)), make([]uint32, 256)
	bodies := make([][]byte, b.N)
	for seq := range bodies {
		body := fmt.Appendf(nil, `{"batches":[{"instance_id":"a","incarnation":1,"seq":%d,"event_type":"store",`+
			`"tier":"l1","backend":"dram","entries":[`, seq+1)
		var hash []byte
		for chunk := range 100 {
			var list []byte
			for i := range ids {
				ids[i] = random.Uint32N(128_000)
				list = strconv.AppendUint(append(list, ','), uint64(ids[i]), 10)
			}
			hash = hasher.Next(nil, hash, ids)
			body = fmt.Appendf(body, `{"key":{"chunk_hash_hex":"%x","model_name":"m","kv_rank":16777472},`+
				`"size_bytes":1,"token_ids":[%s],"token_offset":%d},`, hash, list[1:], 256*chunk)
		}
		bodies[seq] = append(body[:len(body)-1], "]}]}"...)
	}
	d := &directory.Directory{}
	d.OpenPrefixStore(prefixstore.Options{Path: filepath.Join(b.TempDir(), "prefixes"), Hash: hasher.Next})
	defer d.Prefixes().Close()
	o := New(Options{Log: memlog.New(mpfsm.Plane{Directory: d}), Directory: d, TokenMemory: 64 << 20})
	ctx, stop := context.WithCancel(b.Context())
	served := make(chan error)
	go func() { served <- o.Serve(ctx) }()

	b.ReportAllocs()
	b.ResetTimer()
	for _, body := range bodies {
		batches, err := wire.ReadEvents(body, o.TokenIDFilter())
		if err == nil {
			_, err = o.Put(ctx, batches)
		}
		if err != nil {
			b.Fatal(err)
		}
	}
	b.StopTimer()
	stop()
	if stats := d.Prefixes().Stats(); <-served != nil || stats.Chunks != 100*b.N || stats.Orphans != 0 {
		b.Errorf("got %+v, want %d chunks with parents", stats, 100*b.N)
	}
}
