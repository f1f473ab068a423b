package fsm

import (
	"bytes"
	"math"
	"reflect"
	"strconv"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// drawRecords draws random records of all kinds. They use only a few names, so that names repeat within a batch.
func drawRecords(t *rapid.T) []any {
	name := rapid.SampledFrom([]string{"", "vllm-0", "vllm-1", "LocalCPUBackend", "x\xff\x00y",
		strings.Repeat("n", MaxName)})
	number := rapid.OneOf(rapid.Int64Range(-2, 300), rapid.Int64(),
		rapid.SampledFrom([]int64{math.MinInt64, math.MaxInt64}))
	worker := rapid.Custom(func(t *rapid.T) registry.WorkerRef {
		return registry.WorkerRef{Instance: name.Draw(t, "instance"), Worker: number.Draw(t, "worker")}
	})
	stream := rapid.Custom(func(t *rapid.T) registry.StreamRef {
		return registry.StreamRef{WorkerRef: worker.Draw(t, "worker"), Location: name.Draw(t, "location")}
	})
	keys := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) registry.Key {
		return registry.Key(rapid.Uint64().Draw(t, "key"))
	}), 0, 40)
	at := rapid.Custom(func(t *rapid.T) registry.Micros { return registry.Micros(number.Draw(t, "at")) })
	record := rapid.Custom(func(t *rapid.T) any {
		switch rapid.IntRange(0, 8).Draw(t, "kind") {
		case 0:
			r := registry.Registration{WorkerRef: worker.Draw(t, "w"), IP: name.Draw(t, "ip"),
				Port: number.Draw(t, "port"), At: at.Draw(t, "at"), ByHeartbeat: rapid.Bool().Draw(t, "hb")}
			if rapid.Bool().Draw(t, "p2p") {
				url := name.Draw(t, "url")
				r.PeerInitURL = &url
			}
			return r
		case 1:
			return Deregistration{WorkerRef: worker.Draw(t, "w"), At: at.Draw(t, "at")}
		case 2:
			return registry.SyncStart{Stream: stream.Draw(t, "s"), SyncID: name.Draw(t, "id"),
				TotalKeys: number.Draw(t, "n"), BatchCount: number.Draw(t, "n"), At: at.Draw(t, "at")}
		case 3:
			return registry.SyncBatch{Stream: stream.Draw(t, "s"), SyncID: name.Draw(t, "id"),
				BatchID: number.Draw(t, "n"), Keys: keys.Draw(t, "keys"), At: at.Draw(t, "at")}
		case 4:
			return registry.SyncEnd{Stream: stream.Draw(t, "s"), SyncID: name.Draw(t, "id"),
				TotalKeys: number.Draw(t, "n"), At: at.Draw(t, "at")}
		}
		o := registry.Ops{Stream: stream.Draw(t, "s"), Keys: keys.Draw(t, "keys"),
			Numbered:  rapid.Bool().Draw(t, "numbered"),
			Continues: rapid.Bool().Draw(t, "continues"), At: at.Draw(t, "at")}
		// The bitmap may be shorter or longer than the keys, and may have extra bits set.
		o.Evict = registry.Bitmap(rapid.SliceOfN(rapid.Byte(), 0, 7).Draw(t, "evict"))
		if o.Numbered {
			o.First = number.Draw(t, "first")
		}
		return o
	})
	return rapid.SliceOfN(record, 0, 12).Draw(t, "records")
}

// sameRecord reports whether two records are equivalent. It ignores unused bits of a bitmap, and treats nil and empty
// keys alike.
func sameRecord(a, b any) bool {
	switch x := a.(type) {
	case registry.Ops:
		y, ok := b.(registry.Ops)
		if !ok || len(x.Keys) != len(y.Keys) {
			return false
		}
		for i := range x.Keys {
			if x.Keys[i] != y.Keys[i] || x.Evict.Has(i) != y.Evict.Has(i) {
				return false
			}
		}
		x.Keys, y.Keys, x.Evict, y.Evict = nil, nil, nil, nil
		return reflect.DeepEqual(x, y)
	case registry.SyncBatch:
		if y, ok := b.(registry.SyncBatch); ok && len(x.Keys) == 0 && len(y.Keys) == 0 {
			x.Keys, y.Keys = nil, nil
			return reflect.DeepEqual(x, y)
		}
	}
	return reflect.DeepEqual(a, b)
}

// TestBatch_RoundTrip tests that any batch decodes to the records that were added, and that encoding it is repeatable.
func TestBatch_RoundTrip(t *testing.T) {
	// Reused for all cases: a batch must not depend on its earlier contents.
	batches := map[registry.SessionID]*Batch{sampleSession: NewBatch(sampleSession), {}: NewBatch(registry.SessionID{})}
	rapid.Check(t, func(t *rapid.T) {
		session := rapid.SampledFrom([]registry.SessionID{sampleSession, {}}).Draw(t, "session")
		b := batches[session]
		b.Reset()
		records := drawRecords(t)
		for i, r := range records {
			if n := addRecord(b, r); n != i {
				t.Fatalf("record index = %d, want %d", n, i)
			}
		}
		number, at := rapid.Uint64().Draw(t, "number"), registry.Micros(rapid.Int64().Draw(t, "at"))
		entry := b.Encode(number, at)
		if len(entry) > b.Len() || b.Records() != len(records) {
			t.Fatalf("got %d bytes and %d records, want at most %d and exactly %d",
				len(entry), b.Records(), b.Len(), len(records))
		}
		if again := b.Encode(number, at); !bytes.Equal(entry, again) || &entry[0] == &again[0] {
			t.Fatalf("second Encode() = %x, want a separate copy of %x", again, entry)
		}
		dec, err := Decode(entry)
		if err != nil {
			t.Fatal(err)
		}
		got := dec.Value.(WorkerBatch)
		if got.Session != session || got.Number != number || got.At != at || len(got.Records) != len(records) {
			t.Fatalf("got session %v, number %d, time %d and %d records, want %v, %d, %d and %d",
				got.Session, got.Number, got.At, len(got.Records), session, number, at, len(records))
		}
		for i := range records {
			if !sameRecord(records[i], got.Records[i]) {
				t.Fatalf("record %d = %+v, want %+v", i, got.Records[i], records[i])
			}
		}
		if err := Check(entry); err != nil {
			t.Fatalf("Check() = %v, want nil", err)
		}
	})
}

// TestBatch_ResetForgetsStreams tests that Reset clears the batch's dictionary of streams.
func TestBatch_ResetForgetsStreams(t *testing.T) {
	b := NewBatch(sampleSession)
	b.Ops(registry.Ops{Stream: streamB})
	b.Ops(registry.Ops{Stream: streamA})
	b.Reset()
	b.Ops(registry.Ops{Stream: streamA})
	dec, err := Decode(b.Encode(1, 1))
	if err != nil {
		t.Fatal(err)
	}
	if got := dec.Value.(WorkerBatch).Records[0].(registry.Ops).Stream; got != streamA {
		t.Errorf("got stream %+v, want %+v", got, streamA)
	}
}

// TestDictionary_RetainedMemoryIsBounded tests that the encoder and the decoder keep only a limited number of names
// between entries.
func TestDictionary_RetainedMemoryIsBounded(t *testing.T) {
	var d dictionary
	for i := range 2 * maxInterned {
		name := strconv.Itoa(i)
		d.codeName(&codec.Fields{}, "name", &name)
		if got := d.intern([]byte(name)); got != name {
			t.Fatalf("intern(%q) = %q, want the same string", name, got)
		}
	}
	if n := len(d.interned); n > maxInterned {
		t.Errorf("got %d interned names, want at most %d", n, maxInterned)
	}
	d.reset()
	if d.names.All != nil {
		t.Errorf("got capacity for %d names after reset, want it released", cap(d.names.All))
	}
}

// TestBatch_Size tests that an operation takes 8 to 9 bytes in an entry.
func TestBatch_Size(t *testing.T) {
	everyThird := make(registry.Bitmap, 125)
	for i := 0; i < 1000; i += 3 {
		everyThird[i/8] |= 1 << (i % 8)
	}
	const (
		keyBytes      = 1000 * keyWidth
		bitmapBytes   = 1000 / 8
		entryOverhead = 80 // the header, the session, the dictionary, the first record's fields and the checksum
		runOverhead   = 8  // the fields of a further record
	)
	ops := registry.Ops{Stream: streamA, Keys: randomKeys(1, 1000), Numbered: true, First: 123456, At: sampleAt}
	for _, tt := range []struct {
		name  string
		evict registry.Bitmap
		want  int
	}{
		{"admits", nil, entryOverhead + keyBytes},
		{"admits and evicts", everyThird, entryOverhead + keyBytes + bitmapBytes},
	} {
		b := NewBatch(sampleSession)
		ops.Evict = tt.evict
		b.Ops(ops)
		if got := len(b.Encode(1000, sampleAt)); got != tt.want {
			t.Errorf("1 000 %s: got %d bytes, want %d", tt.name, got, tt.want)
		}
	}

	// A second run of the same stream does not repeat its names.
	b := NewBatch(sampleSession)
	b.Ops(ops)
	one := len(b.Encode(1000, sampleAt))
	b.Ops(ops)
	if got := len(b.Encode(1000, sampleAt)) - one; got != runOverhead+keyBytes+bitmapBytes {
		t.Errorf("a second run of 1 000: got %d bytes, want 8133", got)
	}
}

// TestBatch_RejectsOversizedRecords tests that a record with an overlong name or too many keys is rejected, and leaves
// the batch unchanged.
func TestBatch_RejectsOversizedRecords(t *testing.T) {
	long := strings.Repeat("n", MaxName+1)
	for name, rec := range map[string]any{
		"ops instance":     registry.Ops{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: long}}},
		"ops location":     registry.Ops{Stream: registry.StreamRef{Location: long}},
		"ops keys":         registry.Ops{Keys: make([]registry.Key, MaxEntry/8)},
		"register":         registry.Registration{WorkerRef: registry.WorkerRef{Instance: long}},
		"register ip":      registry.Registration{IP: long},
		"register url":     registry.Registration{PeerInitURL: &long},
		"deregister":       Deregistration{WorkerRef: registry.WorkerRef{Instance: long}},
		"sync start":       registry.SyncStart{SyncID: long},
		"sync batch":       registry.SyncBatch{Stream: registry.StreamRef{Location: long}},
		"sync batch keys":  registry.SyncBatch{Keys: make([]registry.Key, MaxEntry/8)},
		"sync end":         registry.SyncEnd{SyncID: long},
		"sync end stream ": registry.SyncEnd{Stream: registry.StreamRef{Location: long}},
	} {
		t.Run(name, func(t *testing.T) {
			b := NewBatch(sampleSession)
			b.Deregister(workerA, 1)
			before := b.Encode(1, 1)
			if n := addRecord(b, rec); n != -1 {
				t.Fatalf("got record number %d, want -1", n)
			}
			if got := b.Encode(1, 1); !bytes.Equal(got, before) {
				t.Errorf("entry = %x, want %x (unchanged)", got, before)
			}
		})
	}
}

// TestBatch_FillsUpToMaxEntry tests that a full batch is a valid entry of almost MaxEntry bytes.
func TestBatch_FillsUpToMaxEntry(t *testing.T) {
	b := NewBatch(sampleSession)
	for i := int64(0); ; i++ {
		s := registry.StreamRef{Instance: strings.Repeat("i", int(i%7)), Worker: i,
			Location: "l"}
		if b.Ops(registry.Ops{Stream: s, Keys: randomKeys(1, int(i%50)), At: sampleAt + registry.Micros(i)}) < 0 {
			break
		}
	}
	entry := b.Encode(math.MaxUint64, math.MinInt64)
	if len(entry) > MaxEntry || len(entry) < MaxEntry-600 {
		t.Errorf("got %d bytes, want %d to %d", len(entry), MaxEntry-600, MaxEntry)
	}
	if err := Check(entry); err != nil {
		t.Error(err)
	}
}

// TestBatch_EncodeAllocatesOnce tests that a reused batch allocates only the encoded entry.
func TestBatch_EncodeAllocatesOnce(t *testing.T) {
	b := NewBatch(sampleSession)
	keys := randomKeys(1, 1000)
	fillBatch := func() {
		b.Reset()
		for range 10 {
			b.Ops(registry.Ops{Stream: streamA, Keys: keys, At: sampleAt})
			b.Ops(registry.Ops{Stream: streamB, Keys: keys, At: sampleAt})
		}
	}
	fillBatch()
	if n := testing.AllocsPerRun(20, fillBatch); n != 0 {
		t.Errorf("refilling the batch: got %v allocations, want 0", n)
	}
	if n := testing.AllocsPerRun(20, func() { b.Encode(1, 1) }); n != 1 {
		t.Errorf("Encode: got %v allocations, want 1", n)
	}
}

// TestBatch_KeyCapacity tests that one record holds at least as many keys as in earlier releases, and that every
// accepted record fits in an entry, even with the longest varints.
func TestBatch_KeyCapacity(t *testing.T) {
	const long = math.MinInt64
	keys := randomKeys(1, MaxEntry/keyWidth)
	evict := registry.Bitmap{1}
	stream := registry.StreamRef{Worker: long}
	for releasedCapacity, add := range map[int]func(*Batch, []registry.Key) int{
		64_504: func(b *Batch, keys []registry.Key) int {
			return b.Ops(registry.Ops{Stream: stream, Keys: keys, Evict: evict, Numbered: true, First: long, At: long})
		},
		65_511: func(b *Batch, keys []registry.Key) int {
			return b.SyncBatch(registry.SyncBatch{Stream: stream, Keys: keys, BatchID: long, At: long})
		},
	} {
		n := releasedCapacity
		for b := NewBatch(sampleSession); add(b, keys[:n]) == 0; b.Reset() {
			if err := Check(b.Encode(math.MaxUint64, long)); err != nil || b.Len() > MaxEntry {
				t.Errorf("%d keys: Check() = %v, Len() = %d, want nil and at most MaxEntry", n, err, b.Len())
			}
			n++
		}
		if n == releasedCapacity {
			t.Errorf("a record of %d keys was rejected, want it accepted", n)
		}
	}
}
