package tokens

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// TestHashes_AsLMCache compares with LMCache's own key resolver.
func TestHashes_AsLMCache(t *testing.T) {
	raw, err := os.ReadFile("../../testdata/mp/hashes.json")
	if err != nil {
		t.Fatal(err)
	}
	var file struct {
		Rows []struct {
			Algorithm string
			ChunkSize int `json:"chunk_size"`
			Tokens    string
			NumTokens int      `json:"num_tokens"`
			NumChunks int      `json:"num_chunks"`
			Hashes    []string `json:"chunk_hashes"`
			Only      string
		}
	}
	if err := json.Unmarshal(raw, &file); err != nil {
		t.Fatal(err)
	}
	if len(file.Rows) != 54 {
		t.Errorf("got %d recorded prompts, want 54", len(file.Rows))
	}
	for _, r := range file.Rows {
		h, err := New(r.Algorithm, r.ChunkSize)
		if err != nil {
			t.Fatal(err)
		}
		ids := sequence(t, r.Tokens, r.NumTokens)
		got := h.Hashes(nil, ids)
		width := 32
		if r.Algorithm == "builtin" {
			width = 8
		}
		var hashes []string
		var parent []byte
		for hash := range slices.Chunk(got, width) {
			at := len(hashes) * r.ChunkSize
			if next := h.Next(nil, parent, ids[at:at+r.ChunkSize]); !slices.Equal(next, hash) {
				t.Fatalf("%s: chunk %d alone: %x, want %x", r.Algorithm, len(hashes), next, hash)
			}
			hashes, parent = append(hashes, hex.EncodeToString(hash)), hash
		}
		if len(hashes) != r.NumChunks {
			t.Errorf("%v: got %d chunks, want %d", r, len(hashes), r.NumChunks)
			continue
		}
		if r.Only == "first two, last two" { // The recording omits the middle of a long prompt.
			hashes = append(hashes[:2:2], hashes[len(hashes)-2:]...)
		}
		if !slices.Equal(hashes, r.Hashes) {
			t.Errorf("%s, chunks of %d, %d tokens %s: %v, want %v", r.Algorithm, r.ChunkSize, r.NumTokens, r.Tokens,
				hashes, r.Hashes)
		}
	}
}

// sequence returns the n token IDs of a pattern that hashes.json names.
func sequence(t testing.TB, pattern string, n int) []uint32 {
	t.Helper()
	ids := make([]uint32, n)
	for i := range ids {
		switch pattern {
		case "range0":
			ids[i] = uint32(i)
		case "range1":
			ids[i] = uint32(i + 1)
		case "zeros":
		case "max":
			ids[i] = math.MaxUint32
		case "lcg":
			ids[i] = uint32((i*1103515245 + 12345) % 128256)
		default:
			t.Fatal(pattern)
		}
	}
	return ids
}

func TestNew_Refuses(t *testing.T) {
	for algorithm, why := range map[string]string{
		"sha256_cbor": "no seed", "md5": "unknown", "": "unknown", "builtin@seed=x": "seed",
	} {
		if _, err := New(algorithm, 256); err == nil || !strings.Contains(err.Error(), why) {
			t.Errorf("%q: got %v, want an error with %q", algorithm, err, why)
		}
	}
	if _, err := New(Blake3, 0); err == nil {
		t.Error("got no error for a chunk size of 0")
	}
}

func BenchmarkHashes(b *testing.B) {
	for _, algorithm := range []string{Blake3, "builtin", "sha256_cbor@seed=0"} {
		for _, n := range []int{2048, 32768} {
			b.Run(fmt.Sprintf("%s/%d", algorithm, n), func(b *testing.B) {
				h, err := New(algorithm, lmcache.DefaultChunkSize)
				if err != nil {
					b.Fatal(err)
				}
				ids := sequence(b, "lcg", n)
				var dst []byte
				b.ReportAllocs()
				for b.Loop() {
					dst = h.Hashes(dst[:0], ids)
				}
			})
		}
	}
}
