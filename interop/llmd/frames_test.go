package main

import (
	"bufio"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/go-zeromq/zmq4"
	"github.com/llm-d/llm-d-router/pkg/kvevents"
	"github.com/llm-d/llm-d-router/pkg/kvevents/engineadapter"
)

// recorded has frames of KV events. The name of each begins with the software that wrote it.
const recorded = "../../internal/routers/kvevents/testdata/kv-events.jsonl"

// scoresAfter has the scores of a prompt after some of the frames, which are sent in the order of the file. A block has
// 16 tokens, and counts 1 on a GPU and 0.8 in CPU memory, so a chunk of 256 tokens in CPU memory scores 12.8.
var scoresAfter = map[string]struct {
	first, last uint32 // the range of the prompt's token IDs
	want        scores
}{
	"vllm-0.9.3/stored-minimal":           {1, 16, scores{"127.0.0.1:8000": 1}},
	"vllm-0.9.3/stored-full":              {1, 48, scores{"127.0.0.1:8000": 3}},
	"vllm-0.9.3/removed-and-cleared":      {1, 48, scores{}},
	"vllm-0.35.0/stored-minimal":          {1, 16, scores{"127.0.0.1:8000": 1}},
	"vllm-0.35.0/stored-full":             {1, 48, scores{"127.0.0.1:8000": 3}},
	"vllm-0.35.0/removed-and-cleared":     {1, 48, scores{}},
	"vllm-0.35.0/hash-as-bytes":           {1, 16, scores{"127.0.0.1:8000": 1}},
	"lmcache-mp/chunk-256-cpu":            {1000, 1255, scores{"127.0.0.1:8000": 12.8}},
	"kvctrl/chunk-256-as-16-blocks":       {2000, 2255, scores{"127.0.0.1:8000": 12.8}},
	"kvctrl/chunk-256-as-16-blocks-array": {3000, 3255, scores{"127.0.0.1:8000": 12.8}},
	"lmcache-pr-4768/stored":              {4000, 4255, scores{"node:n1": 0}}, // a tier that llm-d has no weight for
}

// llm-d accepts exactly the frames that are recorded as acceptable to it, and scores the blocks that they store.
func TestRecordedFrames(t *testing.T) {
	f, err := os.Open(recorded)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	i := startIndexer(t)
	publisher := zmq4.NewPub(t.Context())
	defer publisher.Close()
	if err := publisher.Dial(i.events); err != nil {
		t.Fatal(err)
	}
	eventually(t, soon, "llm-d's subscription", func() error {
		if topics := publisher.(zmq4.Topics).Topics(); !slices.Equal(topics, []string{"kv@"}) {
			return fmt.Errorf("%q", topics)
		}
		return nil
	})
	scored := 0
	for lines := bufio.NewScanner(f); lines.Scan(); {
		var row struct {
			Name, Kind, Topic string
			Frames            []string `json:"frames_hex"`
			Decoders          map[string]string
		}
		if err := json.Unmarshal(lines.Bytes(), &row); err != nil {
			t.Fatal(err)
		}
		if row.Kind != "live" {
			continue
		}
		var frames [][]byte
		for _, s := range row.Frames {
			b, err := hex.DecodeString(s)
			if err != nil {
				t.Fatal(err)
			}
			frames = append(frames, b)
		}
		_, _, _, err := engineadapter.NewVLLMAdapter().ParseMessage(&kvevents.RawMessage{Topic: row.Topic,
			Payload: frames[2]})
		if verdict := row.Decoders["llm-d-router 1.0.0"]; (err == nil) != (verdict == "ok") {
			t.Errorf("%s: %v, recorded is %q", row.Name, err, verdict)
		}
		if err := publisher.SendMulti(zmq4.NewMsgFrom(frames...)); err != nil {
			t.Fatal(err)
		}
		if w, ok := scoresAfter[row.Name]; ok {
			scored++
			i.await(t, soon, question{Model: "m", TokenIDs: ids(w.first, w.last)}, w.want)
		}
	}
	if scored != len(scoresAfter) {
		t.Errorf("%d of %d frames were there to be scored", scored, len(scoresAfter))
	}
}
