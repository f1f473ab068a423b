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
		got := d.ApplyPin(&PinRequest{ID: "x", Scope: PinScope{Space: chunks.Space{Tags: tags}, World: 1},
			ChunkSize: 1, Width: 32, Payload: PinPayload{Inline: make([]byte, test.hashBytes)}})
		if keys, _ := d.PinUsage(); got.Status != test.want || (keys > 0) != (test.want == PinOK) {
			t.Errorf("%s: got status %d and %d pinned keys, want status %d", name, got.Status, keys, test.want)
		}
	}
}
