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
		{"its own twice, unmodified", "a", []int{moved, moved}, 0, true, ""},
		{"the same chunks, unmodified", "a", []int{threeChunks}, 3, false, "because the pin of another"},
		{"a prefix and then its own, unmodified", "a", []int{oneChunk, moved}, 3, false, "because the pin of another"},
		{"its own and then a prefix, unmodified", "a", []int{moved, oneChunk}, 3, false, "because the pin of another"},
		{"its own, a prefix, its own, unmodified", "a", []int{moved, oneChunk, moved}, 3, false, "the pin of another"},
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

func TestMove_SparesPinsThatTheCPUCacheDoesNotShow(t *testing.T) {
	withFleet(t, "on a disk", func(t *testing.T, f *fleet) {
		f.store("a", disk, key1, key2, key3)
		pin, move := pinOf("a", twoChunks), moveOf("a", "plugin-b", threeChunks)
		pin.Source.Location, move.Source.Location = disk, disk
		f.wantDone(pin, twoChunks)
		wantWarnings(t, f.wantDone(move, threeChunks), "because the pin of another")
		f.wantChunks("a", disk, 3)
	})
	withFleet(t, "whose response is late", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2, key3)
		f.engines["a"].silent = true
		f.wantFailure(pinOf("a", twoChunks), registry.EventTimedOut, CauseTimeout, "")
		f.engines["a"].silent = false
		time.Sleep(time.Minute)
		wantWarnings(t, f.wantDone(moveOf("a", "plugin-b", threeChunks), threeChunks), "because the pin of another")
		f.wantChunks("a", cpu, 3)
	})
}

func TestMove_ForgetsTheOwnerOfAPinThatHasEnded(t *testing.T) {
	withFleet(t, "unmodified", func(t *testing.T, f *fleet) {
		for _, tokens := range []int{threeChunks, threeChunks + 1} {
			f.store("a", cpu, key1, key2, key3)
			f.wantDone(pinOf("a", tokens), threeChunks)
			wantWarnings(t, f.wantDone(moveOf("a", "plugin-b", tokens), threeChunks), "has ended")
			f.wantChunks("a", cpu, 0)
			time.Sleep(time.Minute)
		}
	})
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
	for name, pins := range map[string][]int{
		"a prefix": {twoChunks}, "the same chunks": {threeChunks + 1}, "both": {twoChunks, threeChunks},
	} {
		withFleet(t, name+", unmodified", func(_ *testing.T, f *fleet) {
			f.store("a", cpu, key1, key2, key3)
			for _, tokens := range pins {
				f.wantDone(pinOf("a", tokens), int64(tokens-tokens%chunkSize))
			}
			f.wantFailure(compressOf("a", threeChunks), registry.EventFailed, codePluginRequired, "pin of another")
		})
	}
	withFleet(t, "its own, unmodified", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2, key3)
		f.wantDone(pinOf("a", threeChunks), threeChunks)
		wantWarnings(t, f.wantDone(compressOf("a", threeChunks), threeChunks), "has ended")
	})
}
