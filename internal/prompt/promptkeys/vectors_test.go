package promptkeys

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

// undetectable has the rows of testdata/chunk-hash.json whose profile Auto cannot detect, each with the reason.
var undetectable = map[string]string{
	"MP mode blake3, full chunks only":             "another protocol, with keys of 32 bytes",
	"MP mode blake3, full chunks only tokens=wide": "another protocol, with keys of 32 bytes",
	"sha256 hex strings (0.3.2 and older)":         "from an unsupported release",

	"builtin seed0 two-tuple, NONE_HASH=sha256 int (0.3.3 with vLLM before #20511)": "based on a root of 256 bits",
}

// TestFind_ReleasedEngines checks that an engine with keys created by released code is
// found at the first lookup, whatever the release, algorithm and seed.
func TestFind_ReleasedEngines(t *testing.T) {
	raw, err := os.ReadFile(filepath.Join("..", "..", "..", "testdata", "chunk-hash.json"))
	if err != nil {
		t.Fatal(err)
	}
	var rows map[string][2]json.RawMessage // The second element of a row lists its keys.
	if err := json.Unmarshal(raw, &rows); err != nil {
		t.Fatal(err)
	}
	found := 0
	for name, row := range rows {
		t.Run(name, func(t *testing.T) {
			var keys []json.RawMessage
			if err := json.Unmarshal(row[1], &keys); err != nil {
				t.Fatal(err)
			}

			// The keys were recorded for the tokens 0 to 599, or in a "wide" row, for tokens from a whole vocabulary.
			tokens := make([]int64, 600)
			for i := range tokens {
				tokens[i] = int64(i)
				if strings.HasSuffix(name, "tokens=wide") {
					n := int64(i)
					tokens[i] = (n*n*n*7919 + n*104729) % 152064
				}
			}
			reg, f := newFleet(t), newFinder(t, Options{})
			ref := registry.WorkerRef{Instance: "engine"}
			reg.Register(registry.Registration{WorkerRef: ref, IP: "127.0.0.1", Port: 1, At: at})
			o := registry.Ops{Stream: registry.StreamRef{WorkerRef: ref, Location: "LocalCPUBackend"}, At: at}
			for _, k := range keys {
				o.Keys = append(o.Keys, wireKey(t, string(k)))
			}
			reg.ApplyOps(o)
			hits := f.Find(reg.Registry, Prompt{Tokens: tokens}).Hits
			if why, isUndetectable := undetectable[name]; isUndetectable {
				if len(hits) > 0 {
					t.Errorf("found, although it is %s", why)
				}
				return
			}
			found++
			if len(hits) != 1 || hits[0].Instance != "engine" || hits[0].Tokens != 600 {
				t.Errorf("found %+v, want all 600 tokens", hits)
			}
		})
	}
	if want := len(rows) - len(undetectable); found != want || want < 25 {
		t.Errorf("%d rows are to be found, want %d", found, want)
	}
}

// wireKey returns a recorded hash in the form that it gets when it is received: the 64 bits
// of a number, or the first 8 bytes of a digest.
func wireKey(t *testing.T, text string) registry.Key {
	t.Helper()
	switch digits, isText := strings.CutPrefix(text, `"`); {
	case isText:
		n, err := strconv.ParseUint(digits[:16], 16, 64)
		if err != nil {
			t.Fatal(err)
		}
		return registry.Key(n)
	case strings.HasPrefix(text, "-"):
		n, err := strconv.ParseInt(text, 10, 64)
		if err != nil {
			t.Fatal(err)
		}
		return registry.Key(n)
	default:
		n, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			t.Fatal(err)
		}
		return registry.Key(n)
	}
}
