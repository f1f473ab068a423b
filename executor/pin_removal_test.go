package executor

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

func TestMove_EndsOnlyItsOwnPin(t *testing.T) {
	const moved = threeChunks + 1 // Its delete lacks the last token.
	for _, tt := range []struct {
		name, source string
		pins         []int // the lengths of the pinned prompts
		wantKept     int64 // chunks
		wantEnded    bool
		wantWarning  string
	}{
		{"no pin", "plugin-a", nil, 0, false, ""},
		{"its own", "plugin-a", []int{moved}, 0, true, ""},
		{"a prefix", "plugin-a", []int{oneChunk}, 1, false, "keeps the first 4 tokens"},
		{"both", "plugin-a", []int{twoChunks, moved}, 2, true, "keeps the first 8 tokens"},
		{"the same chunks", "plugin-a", []int{threeChunks}, 3, false, "keeps the first 12 tokens"},
		{"its own, unmodified", "a", []int{moved}, 0, true, ""},
		{"a prefix, unmodified", "a", []int{twoChunks}, 3, false, "keeps the prompt, because the pin of another"},
	} {
		withFleet(t, tt.name, func(t *testing.T, f *fleet) {
			f.store(tt.source, cpu, key1, key2, key3)
			for _, tokens := range tt.pins {
				f.wantDone(pinOf(tt.source, tokens), int64(tokens-tokens%chunkSize))
			}
			began := time.Now()
			ev := f.wantDone(moveOf(tt.source, "plugin-b", moved), threeChunks)
			wantWarnings(t, ev, tt.wantWarning)
			if got := strings.Contains(strings.Join(ev.Warnings, ""), "has ended"); got != tt.wantEnded {
				t.Errorf("got the warnings %q, want the end of a pin = %t", ev.Warnings, tt.wantEnded)
			}
			if held := int64(len(f.engines[tt.source].chunks[cpu])); held != tt.wantKept || ev.Remaining != held {
				t.Errorf("got %d chunks on the source and %d reported, want %d", held, ev.Remaining, tt.wantKept)
			}
			if took := time.Since(began); took >= eventLag {
				t.Errorf("got a result after %s, want no wait for the evictions of pinned chunks", took)
			}
		})
	}
}

func TestMove_NamesTheSourcesOtherCopy(t *testing.T) {
	withFleet(t, "disk", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1, key2)
		f.store("plugin-a", disk, key1, key2)
		ev := f.wantDone(moveOf("plugin-a", "plugin-b", twoChunks), twoChunks)
		wantWarnings(t, ev, `"plugin-a" still holds chunks of the prompt in `+disk)
	})
}

func TestCompress_EndsOnlyItsOwnPin(t *testing.T) {
	withFleet(t, "a pinned prefix stays usable", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1, key2, key3)
		f.wantDone(pinOf("plugin-a", oneChunk), oneChunk)
		f.wantDone(pinOf("plugin-a", threeChunks), threeChunks)
		ev := f.wantDone(compressOf("plugin-a", threeChunks), twoChunks)
		wantWarnings(t, ev, "has ended", "the first 4 tokens are not compressed")
		f.settle()
		f.wantDone(copyOf("plugin-a", "plugin-b", oneChunk), oneChunk)
		if _, err := f.do(copyOf("plugin-a", "plugin-b", twoChunks)); !isA[*PlanError](err) {
			t.Errorf("copy of a compressed chunk: got error %v, want a refusal", err)
		}
	})
	withFleet(t, "everything is pinned", func(_ *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1, key2)
		f.wantDone(pinOf("plugin-a", twoChunks), twoChunks)
		f.wantFailure(compressOf("plugin-a", oneChunk), registry.EventFailed, CauseNoEffect, "unpin them first")
		f.wantDone(copyOf("plugin-a", "plugin-b", twoChunks), twoChunks)
	})
	withFleet(t, "unmodified", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2, key3)
		f.wantDone(pinOf("a", twoChunks), twoChunks)
		f.wantFailure(compressOf("a", threeChunks), registry.EventFailed, codePluginRequired, "pin of another prompt")
	})
}
