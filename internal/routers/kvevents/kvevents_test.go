package kvevents

import (
	"math"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
)

// sampleEvents returns one event of each kind, with values at the size boundaries of MessagePack integers.
func sampleEvents() []Event {
	return []Event{
		{Kind: Stored, Hashes: []uint64{1, math.MaxUint64},
			Tokens: []uint32{1, 127, 128, 255, 256, 65535, 65536, math.MaxUint32}, BlockSize: 4, Medium: "CPU"},
		{Kind: Stored, Hashes: []uint64{3}, Parent: math.MaxUint64, HasParent: true, Tokens: []uint32{9, 8},
			BlockSize: 2, Medium: "STORAGE", LoRA: "adapter"},
		{Kind: Removed, Hashes: []uint64{3}},
		{Kind: Cleared},
	}
}

func TestRead_DecodesOutputOfAppendBatch(t *testing.T) {
	salted := []Event{
		{Kind: Stored, Hashes: []uint64{1, 2}, Tokens: []uint32{1, 2}, BlockSize: 1, Medium: "CPU", LoRA: "a",
			Salt: "tenant"},
		{Kind: Stored, Hashes: []uint64{3}, Parent: 2, HasParent: true, Tokens: []uint32{3}, BlockSize: 1,
			Medium: "CPU", LoRA: "a", Salt: "tenant"},
	}
	for form, events := range map[Form][]Event{
		Maps:   append(sampleEvents(), salted...),
		Arrays: append(sampleEvents(), salted[0]),
	} {
		var b Batch
		if err := b.Read(AppendBatch(nil, 1.5, events, form)); err != nil {
			t.Fatal(err)
		}
		diff := cmp.Diff(Batch{Time: 1.5, Events: events}, b, cmpopts.IgnoreUnexported(Batch{}), cmpopts.EquateEmpty())
		if diff != "" {
			t.Errorf("form %d (-written +read):\n%s", form, diff)
		}
	}
}

// appendValue appends v as MessagePack. v is nil, an int, a string, a []any or an orderedMap.
func appendValue(dst []byte, v any) []byte {
	switch v := v.(type) {
	case nil:
		return msgpack.AppendNil(dst)
	case int:
		return msgpack.AppendUint(dst, uint64(v))
	case string:
		return msgpack.AppendStr(dst, v)
	case []any:
		dst = msgpack.AppendArray(dst, len(v))
		for _, x := range v {
			dst = appendValue(dst, x)
		}
		return dst
	case orderedMap:
		dst = msgpack.AppendMap(dst, len(v)/2)
		for _, x := range v {
			dst = appendValue(dst, x)
		}
		return dst
	}
	panic(v)
}

// orderedMap is a MessagePack map, as alternating keys and values.
type orderedMap []any

func TestRead_SkipsOnlyTheMalformedEvent(t *testing.T) {
	hashes := []any{7}
	good := []any{"BlockRemoved", hashes, "GPU"}
	for name, test := range map[string]struct {
		bad      any
		wantLost int
	}{
		// The array of a BlockStored event begins with its tag, hashes, parent, token IDs and block size.
		"unknown tag":              {[]any{"BlockMoved", hashes, orderedMap{"to", "GPU"}}, 0},
		"unknown tag of a map":     {orderedMap{"type", "BlockMoved", "block_hashes", "none"}, 1},
		"scalar instead of event":  {5, 1},
		"no tag":                   {[]any{}, 1},
		"hashes of the wrong type": {[]any{"BlockRemoved", []any{hashes}}, 1},
		"no hashes":                {[]any{"BlockRemoved", nil}, 1},
		"wrong number of tokens":   {[]any{"BlockStored", hashes, nil, []any{1, 2, 3}, 2}, 1},
		"token above 32 bits":      {[]any{"BlockStored", hashes, nil, []any{1 << 32}, 1}, 1},
		"block size above 32 bits": {[]any{"BlockStored", hashes, nil, []any{1}, 1 << 40}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			var b Batch
			const timestamp, rank = 1, 3
			batch := []any{timestamp, []any{good, test.bad, good}, rank, "an unknown field"}
			if err := b.Read(appendValue(nil, batch)); err != nil {
				t.Fatal(err)
			}
			if len(b.Events) != 2 || b.Lost != test.wantLost || b.Rank != rank {
				t.Errorf("got %d events, %d lost and rank %d, want 2, %d and 3",
					len(b.Events), b.Lost, b.Rank, test.wantLost)
			}
		})
	}
}

// The event has three blocks and the LoRA adapter "a". Its extra keys list, for each block, the inputs of the block's
// hash other than its tokens. Event.Other counts the blocks from the first one with an image on.
func TestRead_ExtraKeysYieldSaltAndMultimodalBlocks(t *testing.T) {
	type list = []any
	for name, test := range map[string]struct {
		parent    any
		keys      list
		wantSalt  string
		wantOther int
	}{
		"none":                     {keys: list{nil, nil, nil}},
		"adapter":                  {keys: list{list{"a"}, list{"a"}, list{"a"}}},
		"salt and adapter":         {keys: list{list{"a", "s"}, list{"a"}, list{"a"}}, wantSalt: "s"},
		"image in the second":      {keys: list{nil, list{list{"image", 3}}, nil}, wantOther: 2},
		"image after a salt":       {keys: list{list{"s"}, list{"image"}, nil}, wantSalt: "s", wantOther: 2},
		"image in a later event":   {parent: 6, keys: list{list{"image"}, nil, nil}, wantOther: 3},
		"image and salt in first":  {keys: list{list{"image", "s"}, nil, nil}, wantSalt: "image", wantOther: 3},
		"key that is not a string": {keys: list{nil, nil, list{orderedMap{"a", 1}}}, wantOther: 1},
	} {
		t.Run(name, func(t *testing.T) {
			stored := list{
				"BlockStored",
				list{1, 2, 3},    // block_hashes
				test.parent,      // parent_block_hash
				list{1, 2, 3},    // token_ids
				1,                // block_size
				nil,              // lora_id
				"GPU",            // medium
				"a",              // lora_name
				test.keys,        // extra_keys
				2,                // group_idx
				"mamba",          // kv_cache_spec_kind
				0,                // kv_cache_spec_sliding_window
				"REMOTE",         // locality
				"x", "y", list{}, // unknown fields
			}
			var b Batch
			if err := b.Read(appendValue(nil, []any{1, []any{stored}})); err != nil || len(b.Events) != 1 {
				t.Fatalf("got error %v and %d events, want one event", err, len(b.Events))
			}
			e := b.Events[0]
			if e.Salt != test.wantSalt || e.Other != test.wantOther {
				t.Errorf("got Salt %q and Other %d, want %q and %d", e.Salt, e.Other, test.wantSalt, test.wantOther)
			}
			if e.Group != 2 || e.Attention != "mamba" || !e.Remote {
				t.Errorf("got %+v, want a remote event of the mamba group 2", e)
			}
		})
	}
}

// FuzzRead checks that no payload causes a panic or allocates out of proportion to its size, and that decoded events
// survive a round trip.
func FuzzRead(f *testing.F) {
	for _, r := range readRecordings(f) {
		if r.Kind == "live" {
			f.Add(decodeFrames(f, r.Frames)[2])
		}
	}
	f.Add([]byte{0x92, 0, 0xdd, 0xff, 0xff, 0xff, 0xff, 0x92}) // a batch that claims to have 4 billion events
	f.Fuzz(func(t *testing.T, payload []byte) {
		var b, reread Batch
		err := b.Read(payload)
		if limit := 4*len(payload) + 64; cap(b.hashes) > limit || cap(b.tokens) > limit || cap(b.Events) > limit {
			t.Fatalf("got capacity for %d hashes, %d tokens and %d events, want at most %d of each",
				cap(b.hashes), cap(b.tokens), cap(b.Events), limit)
		}
		if err != nil {
			return
		}
		if err := reread.Read(AppendBatch(nil, b.Time, b.Events, Maps)); err != nil ||
			len(reread.Events) != len(b.Events) {
			t.Fatalf("got %d events and error %v after a round trip, want %d", len(reread.Events), err, len(b.Events))
		}
	})
}

// largePayload returns a batch of 512 blocks, as vLLM writes one for a long prompt.
func largePayload() []byte {
	e := Event{Kind: Stored, Hashes: make([]uint64, 512), Tokens: make([]uint32, 8192), BlockSize: 16, Medium: "GPU"}
	for i := range e.Hashes {
		e.Hashes[i] = uint64(i+1) * 0x9e3779b97f4a7c15
	}
	for i := range e.Tokens {
		e.Tokens[i] = uint32(i*7919) % 128000
	}
	return AppendBatch(nil, 1, []Event{e}, Maps)
}

func TestRead_ReusedBatchDoesNotAllocate(t *testing.T) {
	payload := largePayload()
	var b Batch
	if n := testing.AllocsPerRun(10, func() { _ = b.Read(payload) }); n > 0 {
		t.Errorf("got %v allocations, want 0", n)
	}
}

func BenchmarkRead512Blocks(b *testing.B) {
	payload := largePayload()
	b.SetBytes(int64(len(payload)))
	b.ReportAllocs()
	var batch Batch
	for b.Loop() {
		if err := batch.Read(payload); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkAppend512Blocks(b *testing.B) {
	var batch Batch
	if err := batch.Read(largePayload()); err != nil {
		b.Fatal(err)
	}
	b.ReportAllocs()
	var dst []byte
	for b.Loop() {
		dst = AppendBatch(dst[:0], 1, batch.Events, Maps)
	}
}
