package simulation

import (
	"os"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the shortcuts that make an hour of a real trace cheap to replay.

var loaded struct {
	trace   *trace.Trace
	prompts []*prompt
}

// loadTrace reads the trace once, and returns it with the shortened prompt of each request.
func loadTrace(b *testing.B) (*trace.Trace, []*prompt) {
	if *traceFlag == "" {
		b.Skip("name a request trace with -sim.requests")
	}
	if loaded.trace != nil {
		return loaded.trace, loaded.prompts
	}
	file, err := os.Open(*traceFlag)
	if err != nil {
		b.Fatal(err)
	}
	defer file.Close()
	if loaded.trace, err = trace.Read(file, trace.Format{}); err != nil {
		b.Fatal(err)
	}
	w := newWorld(0, benchChunkSize, false)
	for i := range loaded.trace.Requests {
		tokens := loaded.trace.Prompt(&loaded.trace.Requests[i])
		var short []int64
		for ; len(tokens) >= benchChunkTokens; tokens = tokens[benchChunkTokens:] {
			var digest uint64
			for _, token := range tokens[:benchChunkTokens] {
				digest = (digest ^ uint64(token)) * 0x9e3779b97f4a7c15
			}
			short = append(short, int64(digest>>33), int64(digest&(1<<31-1)))
		}
		loaded.prompts = append(loaded.prompts, w.newPrompt(benchEngine, "", short))
	}
	return loaded.trace, loaded.prompts
}

// convertReport is parseReport without JSON, for the one model and rank of the benchmarks.
func convertReport(p *process, report *mpmodel.Report, sent time.Time) (batches []directory.Batch) {
	types := map[mpmodel.EventType]directory.EventType{
		mpmodel.StoreEvent: directory.Store, mpmodel.DeleteEvent: directory.Delete,
		mpmodel.AccessEvent: directory.Access, mpmodel.ConfigEvent: directory.Config,
	}
	family := chunks.Family{Model: benchEngine.Model, Ranks: chunks.KVRank(1, 0), Width: hashBytes}
	for _, b := range report.Batches {
		batch := directory.Batch{
			Instance: p.id, Incarnation: p.cache.Config().Incarnation, Tier: chunks.L1, Backend: b.Backend,
			Seq: int64(b.Seq), Type: types[b.Type], Sent: registry.Micros(sent.UnixMicro()),
			Capacity: b.CapacityBytes, Revision: int64(b.Revision),
		}
		run := chunks.Run{Ranks: 1, Hashes: make([]byte, 0, hashBytes*len(b.Parts))}
		for _, part := range b.Parts {
			run.Hashes = append(run.Hashes, part.Hash...)
			if c := part.Chunk; c != nil {
				hash := run.Hashes[len(run.Hashes)-hashBytes:]
				batch.Contents = append(batch.Contents,
					directory.ChunkTokens{Hash: hash, Offset: int64(c.Offset), Tokens: c.Tokens})
			}
		}
		switch batch.Type {
		case directory.Store:
			run.Size = benchChunkBytes
		case directory.Access:
			run.Times = 1
		}
		if len(b.Parts) > 0 {
			batch.Families, batch.Runs = []chunks.Family{family}, []chunks.Run{run}
		}
		batches = append(batches, batch)
	}
	return batches
}
