package directory

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

func TestPinTable_ByteLimitCountsHashesAndTags(t *testing.T) {
	const freeBytes = 4096
	for name, test := range map[string]struct {
		hashBytes, tagBytes int
		want                PinStatus
	}{
		"small pin":   {hashBytes: 64, tagBytes: 10, want: PinOK},
		"many hashes": {hashBytes: freeBytes, tagBytes: 10, want: PinFull},
		"long tags":   {hashBytes: 64, tagBytes: freeBytes, want: PinFull},
	} {
		d := &Directory{}
		d.BindChunkSize(1)
		d.pinTable.sizeBytes = MaxPinBytes - freeBytes
		tags := chunks.NewTags(map[string]string{"a": strings.Repeat("x", test.tagBytes)})
		got := d.ApplyPin(&PinRequest{ID: "x", Scope: PinScope{Namespace: chunks.Namespace{Tags: tags}, World: 1},
			ChunkSize: 1, Width: 32, Payload: PinPayload{Inline: make([]byte, test.hashBytes)}})
		if keys, _ := d.PinUsage(); got.Status != test.want || (keys > 0) != (test.want == PinOK) {
			t.Errorf("%s: got status %d and %d pinned keys, want status %d", name, got.Status, keys, test.want)
		}
	}
}

// At level 5, a full limit rejects only what adds to it, and is reported.
func TestPinTable_LeasesAndPinsHaveSeparateLimits(t *testing.T) {
	for limit, fill := range map[string]func(*pinTable){
		"leased_chunks": func(t *pinTable) { t.numLeased = maxLeasedChunks },
		"lease_bytes":   func(t *pinTable) { t.classBytes[classLease] = MaxPinBytes },
	} {
		d := &Directory{}
		d.BindChunkSize(1)
		// pin creates or moves a named pin. Each letter of hashes is a chunk, and an until of 0 means no TTL.
		pin := func(id, hashes string, until int64, want PinStatus) {
			t.Helper()
			got := d.ApplyPin(&PinRequest{
				Request: d.PinRevision(), Revision: d.PinRevision(), Level5: true, Replace: true, ID: id, Until: until,
				Scope: PinScope{World: MaxPinWorld}, Prompt: DigestPrompt([]uint32{uint32(hashes[len(hashes)-1])}),
				ChunkSize: 1, Width: 1, Payload: PinPayload{Inline: []byte(hashes)},
			})
			if got.Status != want {
				t.Errorf("%s is full: pin %s of %q: got status %d, want %d", limit, id, hashes, got.Status, want)
			}
		}
		pin("session", "ab", 100, PinOK)
		fill(&d.pinTable)
		pin("other", "x", 100, PinFull)     // a new lease
		pin("session", "abc", 100, PinFull) // one more chunk
		pin("session", "ab", 200, PinOK)    // only a later expiry
		pin("session", "ad", 200, PinOK)    // one chunk in place of another
		pin("permanent", "x", 0, PinOK)     // not a lease
		for _, usage := range d.LimitUsage() {
			if usage.IsHigh() != (usage.Name == limit) {
				t.Errorf("%s is full: got %d of %d for %s", limit, usage.Used, usage.Max, usage.Name)
			}
		}
	}
}
