package engines

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"os"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// recordedLine is a line of a file in testdata/vllm-0.32.
type recordedLine struct {
	Kind         string
	Frames       []string `json:"frames_hex"`
	Tokens       []uint32 `json:"token_ids"`
	Salt         string   `json:"cache_salt"`
	CachedTokens int      `json:"cached_tokens"`
	GPUTokens    int      `json:"local_cache_hit"`

	batch kvevents.Batch
}

func readRecording(t *testing.T, name string) (lines []recordedLine) {
	data, err := os.ReadFile("testdata/vllm-0.32/" + name + ".jsonl")
	if err != nil {
		t.Fatal(err)
	}
	for text := range bytes.Lines(data) {
		var line recordedLine
		err := json.Unmarshal(text, &line)
		if err == nil && len(line.Frames) > 0 {
			var payload []byte
			if payload, err = hex.DecodeString(line.Frames[2]); err == nil {
				err = line.batch.Read(payload)
			}
		}
		if err != nil || line.batch.Lost > 0 {
			t.Fatalf("%s, line %d: got error %v and %d unreadable events", name, len(lines)+1, err, line.batch.Lost)
		}
		lines = append(lines, line)
	}
	return lines
}

// recordedServer reconstructs the reports of an engine's MP server from the events of LMCache's connector. Unlike the
// connector, the server names the tenant, and reports at once.
type recordedServer struct {
	fleet  *testFleet
	chunks map[uint64]tenantChunk // by connector hash
}

type tenantChunk struct {
	salt string
	hash []byte
}

// learn attributes the new chunks of a request to the request's tenant.
func (s *recordedServer) learn(request *recordedLine) {
	for hash := range slices.Chunk(s.fleet.hasher.Hashes(nil, request.Tokens), hashBytes) {
		if _, known := s.chunks[connectorHash(hash)]; !known {
			s.chunks[connectorHash(hash)] = tenantChunk{salt: request.Salt, hash: hash}
		}
	}
}

// report reports the chunks that the connector names in a batch. Repeating a batch has no further effect.
func (s *recordedServer) report(batch *kvevents.Batch) {
	for _, e := range batch.Events {
		eventType := directory.Store
		if e.Kind == kvevents.Removed {
			eventType = directory.Delete
		}
		for _, hash := range e.Hashes {
			if chunk, known := s.chunks[hash]; known && e.Medium == "CPU" {
				s.fleet.report("mp", eventType, chunk.salt, chunk.hash)
			}
		}
	}
}

// TestRecordings_QueryPredictsCachedTokens replays real engines, and compares the result of POST /query before each
// request with the number of tokens that the engine then reused.
func TestRecordings_QueryPredictsCachedTokens(t *testing.T) {
	// difference is a request for which the prediction cannot be right.
	type difference struct {
		predicted int
		cause     string
	}
	const (
		unpublishedReset = "an idle vLLM publishes a cache reset only with the next request"
		notInL1          = "the chunks came from the peer server or from L2, which the recording does not show"
	)
	invisibleHit := difference{predicted: 0, cause: notInL1}
	for name, test := range map[string]struct {
		numRequests int
		differences map[int]difference // by request number, from 1
	}{
		"prefix-cache": {
			numRequests: 10,
			differences: map[int]difference{10: {predicted: 288, cause: unpublishedReset}},
		},
		"offloading-default": {numRequests: 10},
		"lmcache-0.5.7-engine1": {
			numRequests: 21,
			differences: map[int]difference{7: invisibleHit, 8: invisibleHit, 9: invisibleHit},
		},
		"lmcache-0.5.7-engine2": {
			numRequests: 13,
			differences: map[int]difference{
				7: {predicted: 32, cause: unpublishedReset}, 11: invisibleHit, 12: invisibleHit,
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			f, lines := newTestFleet(t, 256), readRecording(t, name)
			engine := f.addEngine("engine:8000", "mp", 1)[0]
			server := recordedServer{fleet: f, chunks: map[uint64]tenantChunk{}}
			number := 0
			for i := range lines {
				line := &lines[i]
				if line.Kind != "request" {
					server.report(&line.batch)
					f.engines.index.applyBatch(engine, &line.batch)
					continue
				}
				number++
				if i+1 < len(lines) {
					server.report(&lines[i+1].batch) // what the server reported while the engine was idle
				}
				got, want := f.query(line.Tokens, line.Salt)["engine:8000"], line.CachedTokens
				server.learn(line)
				if d, differs := test.differences[number]; differs {
					t.Logf("request %d reused %d tokens, not %d: %s", number, want, d.predicted, d.cause)
					want = d.predicted
				}
				if got.Disk != want {
					t.Errorf("request %d: got a prediction of %d tokens, want %d", number, got.Disk, want)
				}
				followsReset := i > 0 && lines[i-1].Kind == "reset_prefix_cache"
				if got.GPU != line.GPUTokens && !followsReset {
					t.Errorf("request %d: got %d tokens in GPU memory, want %d", number, got.GPU, line.GPUTokens)
				}
			}
			if number != test.numRequests {
				t.Errorf("got %d requests, want %d", number, test.numRequests)
			}
		})
	}
}
