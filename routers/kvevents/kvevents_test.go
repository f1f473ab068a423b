package kvevents

import (
	"math"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
)

func sample() []Event {
	return []Event{
		{Kind: Stored, Hashes: []uint64{1, math.MaxUint64},
			Tokens: []uint32{1, 127, 128, 255, 256, 65535, 65536, math.MaxUint32}, BlockSize: 4, Medium: "CPU"},
		{Kind: Stored, Hashes: []uint64{3}, Parent: math.MaxUint64, HasParent: true, Tokens: []uint32{9, 8},
			BlockSize: 2, Medium: "STORAGE", LoRA: "adapter"},
		{Kind: Removed, Hashes: []uint64{3}},
		{Kind: Cleared},
	}
}

func TestReadsWhatItWrites(t *testing.T) {
	salted := []Event{
		{Kind: Stored, Hashes: []uint64{1, 2}, Tokens: []uint32{1, 2}, BlockSize: 1, Medium: "CPU", LoRA: "a",
			Salt: "tenant"},
		{Kind: Stored, Hashes: []uint64{3}, Parent: 2, HasParent: true, Tokens: []uint32{3}, BlockSize: 1,
			Medium: "CPU", LoRA: "a", Salt: "tenant"},
	}
	for form, events := range map[Form][]Event{Maps: append(sample(), salted...), Arrays: append(sample(), salted[0])} {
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

// build writes a value in msgpack: nil, int, string, []any, or dictionary.
func build(dst []byte, v any) []byte {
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
			dst = build(dst, x)
		}
		return dst
	case dictionary:
		dst = msgpack.AppendMap(dst, len(v)/2)
		for _, x := range v {
			dst = build(dst, x)
		}
		return dst
	}
	panic(v)
}

// dictionary is names and values, in turn.
type dictionary []any

func TestOneBadEventIsLostAlone(t *testing.T) {
	hashes := []any{7}
	good := []any{"BlockRemoved", hashes, "GPU"}
	for name, c := range map[string]struct {
		bad  any
		lost int
	}{
		"unknown tag":              {[]any{"BlockMoved", hashes, dictionary{"to", "GPU"}}, 0},
		"unknown tag of a map":     {dictionary{"type", "BlockMoved", "block_hashes", "none"}, 1},
		"no event":                 {5, 1},
		"no tag":                   {[]any{}, 1},
		"hashes of a wrong kind":   {[]any{"BlockRemoved", []any{hashes}}, 1},
		"no hashes":                {[]any{"BlockRemoved", nil}, 1},
		"tokens that do not fit":   {[]any{"BlockStored", hashes, nil, []any{1, 2, 3}, 2}, 1},
		"a token beyond 32 bits":   {[]any{"BlockStored", hashes, nil, []any{1 << 32}, 1}, 1},
		"a block size beyond that": {[]any{"BlockStored", hashes, nil, []any{1}, 1 << 40}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			var b Batch
			if err := b.Read(build(nil, []any{1, []any{good, c.bad, good}, 3, "more"})); err != nil {
				t.Fatal(err)
			}
			if len(b.Events) != 2 || b.Lost != c.lost || b.Rank != 3 {
				t.Errorf("%d events, %d lost, rank %d", len(b.Events), b.Lost, b.Rank)
			}
		})
	}
}

// TestExtraKeys: what else than tokens a block depends on.
func TestExtraKeys(t *testing.T) {
	for name, c := range map[string]struct {
		parent any
		keys   []any
		salt   string
		other  int
	}{
		"none":                     {nil, []any{nil, nil, nil}, "", 0},
		"adapter":                  {nil, []any{[]any{"a"}, []any{"a"}, []any{"a"}}, "", 0},
		"salt and adapter":         {nil, []any{[]any{"a", "s"}, []any{"a"}, []any{"a"}}, "s", 0},
		"image in the second":      {nil, []any{nil, []any{[]any{"image", 3}}, nil}, "", 2},
		"image after a salt":       {nil, []any{[]any{"s"}, []any{"image"}, nil}, "s", 2},
		"image in a later event":   {6, []any{[]any{"image"}, nil, nil}, "", 3},
		"image and salt in first":  {nil, []any{[]any{"image", "s"}, nil, nil}, "image", 3},
		"something else than text": {nil, []any{nil, nil, []any{dictionary{"a", 1}}}, "", 1},
	} {
		t.Run(name, func(t *testing.T) {
			stored := []any{"BlockStored", []any{1, 2, 3}, c.parent, []any{1, 2, 3}, 1, nil, "GPU", "a", c.keys, 2,
				"mamba", 0, "REMOTE", "x", "y", []any{}}
			var b Batch
			if err := b.Read(build(nil, []any{1, []any{stored}})); err != nil || len(b.Events) != 1 {
				t.Fatalf("%v, %d events", err, len(b.Events))
			}
			e := b.Events[0]
			if e.Salt != c.salt || e.Other != c.other || e.Group != 2 || e.Attention != "mamba" || !e.Remote {
				t.Errorf("%+v", e)
			}
		})
	}
}

// FuzzRead: no panic, no memory beyond what the input is worth, and what was read can be written
// and read again.
func FuzzRead(f *testing.F) {
	for _, r := range rows(f) {
		if r.Kind == "live" {
			f.Add(frames(f, r.Frames)[2])
		}
	}
	f.Add([]byte{0x92, 0, 0xdd, 0xff, 0xff, 0xff, 0xff, 0x92})
	f.Fuzz(func(t *testing.T, payload []byte) {
		var b, again Batch
		err := b.Read(payload)
		if most := 4*len(payload) + 64; cap(b.hashes) > most || cap(b.tokens) > most || cap(b.Events) > most {
			t.Fatalf("%d bytes became %d hashes, %d tokens, %d events", len(payload), cap(b.hashes), cap(b.tokens),
				cap(b.Events))
		}
		if err != nil {
			return
		}
		if err := again.Read(AppendBatch(nil, b.Time, b.Events, Maps)); err != nil ||
			len(again.Events) != len(b.Events) {
			t.Fatalf("%d events became %d: %v", len(b.Events), len(again.Events), err)
		}
	})
}

// large is a batch of 512 blocks, as vLLM writes one for a long prompt.
func large() []byte {
	e := Event{Kind: Stored, Hashes: make([]uint64, 512), Tokens: make([]uint32, 8192), BlockSize: 16, Medium: "GPU"}
	for i := range e.Hashes {
		e.Hashes[i] = uint64(i+1) * 0x9e3779b97f4a7c15
	}
	for i := range e.Tokens {
		e.Tokens[i] = uint32(i*7919) % 128000
	}
	return AppendBatch(nil, 1, []Event{e}, Maps)
}

func TestReadingAgainAllocatesNothing(t *testing.T) {
	payload := large()
	var b Batch
	if n := testing.AllocsPerRun(10, func() { _ = b.Read(payload) }); n > 0 {
		t.Errorf("%v allocations", n)
	}
}

func BenchmarkRead512Blocks(b *testing.B) {
	payload := large()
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
	if err := batch.Read(large()); err != nil {
		b.Fatal(err)
	}
	b.ReportAllocs()
	var dst []byte
	for b.Loop() {
		dst = AppendBatch(dst[:0], 1, batch.Events, Maps)
	}
}
