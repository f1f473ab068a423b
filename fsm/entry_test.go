package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// reseal returns a modified copy of an entry, with a valid checksum.
func reseal(entry []byte, change func(body []byte) []byte) []byte {
	return seal(change(append([]byte(nil), entry[:len(entry)-trailerSize]...)))
}

// decodeError returns the error with which Decode rejects an entry, or nil. It checks that Check agrees.
func decodeError(t testing.TB, entry []byte) *RejectedError {
	t.Helper()
	_, err := Decode(entry)
	checkErr := Check(entry)
	if fmt.Sprint(err) != fmt.Sprint(checkErr) {
		t.Errorf("Check() = %v, want %v, as from Decode", checkErr, err)
	}
	var refused *RejectedError
	if err != nil && !errors.As(err, &refused) {
		t.Fatalf("got error %T (%v), want a *RefusedError", err, err)
	}
	return refused
}

// Offsets in an entry's header. FORMATS.md describes the layout of the bodies.
const (
	typeOffset = iota
	versionOffset
	planeOffset
	keyWidthOffset
	bodyOffset
)

// withByte returns a copy of an entry in which one byte is replaced, with a valid checksum.
func withByte(entry []byte, offset int, value byte) []byte {
	return reseal(entry, func(b []byte) []byte {
		b[offset] = value
		return b
	})
}

// withLastByte is like withByte, but replaces the last byte of the body with any number of bytes.
func withLastByte(entry []byte, replacement ...byte) []byte {
	return reseal(entry, func(b []byte) []byte { return append(b[:len(b)-1], replacement...) })
}

// invalidEntry is an entry that Decode must reject.
type invalidEntry struct {
	name        string
	entry       []byte
	want        string // a substring of the error
	wantUnknown bool   // a newer build may have written the entry
}

func invalidHeaders() []invalidEntry {
	term := EncodeTermBegin(registry.TermBegin{Term: 3, Node: "n1", At: 1})
	member := EncodeSetMember(registry.Member{NodeID: "n1"})
	return []invalidEntry{
		{name: "empty", entry: nil, want: "0 bytes"},
		{name: "too short", entry: term[:7], want: "7 bytes"},
		{name: "zeros", entry: make([]byte, 64), want: "checksum"},
		{name: "sealed zeros", entry: seal(make([]byte, 64)), want: "type 0"},
		{
			name:  "too large",
			entry: seal(append(appendHeader(nil, TypeTermBegin), make([]byte, MaxEntry)...)),
			want:  "limit 524288",
		},
		{
			name:        "unknown type",
			entry:       withByte(term, typeOffset, 12),
			want:        "knows the types 1 to 11",
			wantUnknown: true,
		},
		{
			name:        "last type that is not ignorable",
			entry:       withByte(term, typeOffset, 127),
			want:        "does not know plane 0",
			wantUnknown: true,
		},
		{name: "version 0", entry: withByte(term, versionOffset, 0), want: "version 0"},
		{
			name:        "newer version",
			entry:       withByte(term, versionOffset, 2),
			want:        "term begin up to version 1",
			wantUnknown: true,
		},
		{
			name:  "version before the first release",
			entry: withByte(member, versionOffset, 1),
			want:  "set member from version 2 on",
		},
		{name: "other plane", entry: withByte(term, planeOffset, 1), want: "plane 1", wantUnknown: true},
		{
			name:        "other key width",
			entry:       withByte(term, keyWidthOffset, 32),
			want:        "keys of 32 bytes",
			wantUnknown: true,
		},
	}
}

func invalidBodies() []invalidEntry {
	const (
		nodeLengthOffset  = bodyOffset + 1 // in term, after the term's number
		kindOffset        = bodyOffset + 2 // in create, after the ID and its length
		workerCountOffset = bodyOffset + 3 // in run, after the ID, its length and the term
	)
	// The last byte of term and of run is a time, and that of member has its flags.
	term := EncodeTermBegin(registry.TermBegin{Term: 3, Node: "n1", At: 1})
	create := EncodeCreateEvent(registry.EventCreate{ID: "e", Kind: registry.CommandClear})
	run := EncodeRunEvent(registry.EventRun{ID: "e"})
	member := EncodeSetMember(registry.Member{NodeID: "n1"})
	liveness := EncodeLivenessReport(registry.LivenessReport{LastSeen: []registry.LastSeen{{WorkerRef: workerA}}})
	hasHeartbeatOffset := len(liveness) - trailerSize - 2 // Only the count of expired workers follows.

	paddedVarint := []byte{0x82, 0x00}
	overflowingVarint := append(bytes.Repeat([]byte{0xff}, 9), 0x7f)
	return []invalidEntry{
		{
			name:        "member flag of a newer build",
			entry:       withLastByte(member, 0b10),
			want:        "flags 00000010",
			wantUnknown: true,
		},
		{
			name:  "truncated body",
			entry: reseal(term, func(b []byte) []byte { return b[:len(b)-1] }),
			want:  "at byte 8: number cut off",
		},
		{
			name:  "trailing byte",
			entry: reseal(term, func(b []byte) []byte { return append(b, 0) }),
			want:  "1 bytes left over",
		},
		{
			name:  "name exceeds the entry",
			entry: withByte(term, nodeLengthOffset, 100),
			want:  "100 bytes wanted, 3 left",
		},
		{name: "number not shortest", entry: withLastByte(term, paddedVarint...), want: "shortest form"},
		{name: "number beyond 64 bits", entry: withLastByte(run, overflowingVarint...), want: "beyond 64 bits"},
		{name: "kind 0", entry: withByte(create, kindOffset, 0), want: "command kind 0"},
		{
			name:        "kind of a newer build",
			entry:       withByte(create, kindOffset, 13),
			want:        "command kind 13, this build knows 1 to 12",
			wantUnknown: true,
		},
		{
			name:  "long name",
			entry: EncodeRemoveMember(strings.Repeat("n", MaxName+1)),
			want:  "node of 1025 bytes, limit 1024",
		},
		{
			name:        "level of a newer build",
			entry:       EncodeRaiseLevel(registry.NewestLevel + 1),
			want:        "format level 15, this build knows 1 to 14",
			wantUnknown: true,
		},
		{name: "initial level", entry: EncodeRaiseLevel(registry.Level1), want: "format level 1 is never written"},
		{
			name:  "count exceeds the entry",
			entry: withByte(run, workerCountOffset, 5),
			want:  "5 workers of at least 2 bytes do not fit",
		},
		{name: "invalid boolean", entry: withByte(liveness, hasHeartbeatOffset, 2), want: "boolean 2"},
	}
}

// The encoded lists of a worker batch. Each begins with its length, and refers to earlier lists by index.
var (
	emptyList = []byte{0}
	oneName   = []byte{1, 1, 'a'} // the name "a", of one byte
	oneWorker = []byte{1, 0, 0}   // name 0, rank 0
	oneStream = []byte{1, 0, 0}   // worker 0, name 0
)

// rawBatch returns a worker batch with a valid header, followed by its names, workers, streams and records.
func rawBatch(lists ...[]byte) []byte {
	const number, at = 1, 0
	header := slices.Concat(appendHeader(nil, TypeWorkerBatch), make([]byte, sessionSize), []byte{number, at})
	return seal(append(header, slices.Concat(lists...)...))
}

// oneRecord returns a list with one record, which refers to the first worker or stream.
func oneRecord(tag byte, fields ...byte) []byte {
	const count, index, at = 1, 0, 0
	return append([]byte{count, tag, index, at}, fields...)
}

// batchWithRecord returns a worker batch with a valid dictionary and one record.
func batchWithRecord(tag byte, fields ...byte) []byte {
	return rawBatch(oneName, oneWorker, oneStream, oneRecord(tag, fields...))
}

func invalidBatches() []invalidEntry {
	const (
		firstFlag = 0x10 // of a record's tag; a deregistration has no flags
		hasEvicts = 0x40 // a bitmap follows the keys
	)
	hugeCount := []byte{0xff, 0xff, 0xff, 0x7f}
	key := []byte{1, 2, 3, 4, 5, 6, 7, 8}
	// keys returns a list that claims a number of keys, but has one, and is followed by the given bytes.
	keys := func(count byte, following ...byte) []byte { return slices.Concat([]byte{count}, key, following) }
	valid := batchWithRecord(recDeregister)
	return []invalidEntry{
		{
			name:  "many names claimed",
			entry: rawBatch(hugeCount, emptyList),
			want:  "names of at least 1 bytes do not fit",
		},
		{
			name:  "name index out of range",
			entry: rawBatch(emptyList, oneWorker, emptyList, emptyList),
			want:  "instance name 0 of 0",
		},
		{
			name:  "worker index out of range",
			entry: rawBatch(emptyList, emptyList, oneStream, emptyList),
			want:  "worker 0 of 0",
		},
		{
			name:  "stream index out of range",
			entry: rawBatch(emptyList, emptyList, emptyList, oneRecord(recOps, emptyList...)),
			want:  "stream 0 of 0",
		},
		{name: "record tag 0", entry: batchWithRecord(0), want: "record tag 0x00", wantUnknown: true},
		{name: "record tag 10", entry: batchWithRecord(10), want: "record tag 0x0a", wantUnknown: true},
		{
			name:        "flag of a newer build",
			entry:       batchWithRecord(recDeregister | firstFlag),
			want:        "record tag 0x13",
			wantUnknown: true,
		},
		{
			name:  "keys exceed the entry",
			entry: batchWithRecord(recOps, keys(2, 9)...),
			want:  "2 keys of at least 8 bytes do not fit in the 9",
		},
		{
			name:  "bitmap missing",
			entry: batchWithRecord(recOps|hasEvicts, keys(1)...),
			want:  "1 bytes wanted, 0 left",
		},
		{name: "bitmap empty", entry: batchWithRecord(recOps|hasEvicts, keys(1, 0b00)...), want: "bitmap is empty"},
		{
			name:  "bitmap too wide",
			entry: batchWithRecord(recOps|hasEvicts, keys(1, 0b11)...),
			want:  "beyond operation 1",
		},
		{name: "records missing", entry: valid[:len(valid)-trailerSize-1], want: "checksum"},
	}
}

// TestDecode_RejectsInvalidEntries tests that an invalid entry is rejected with a specific reason, and is marked
// Unknown if a newer build may have written it.
func TestDecode_RejectsInvalidEntries(t *testing.T) {
	for _, tt := range slices.Concat(invalidHeaders(), invalidBodies(), invalidBatches()) {
		t.Run(tt.name, func(t *testing.T) {
			r := decodeError(t, tt.entry)
			if r == nil {
				t.Fatalf("got no error, want %q", tt.want)
			}
			if r.Unknown != tt.wantUnknown || !strings.Contains(r.Error(), tt.want) {
				t.Errorf("got Unknown = %t and error %q, want %t and %q", r.Unknown, r, tt.wantUnknown, tt.want)
			}
		})
	}
	if r := decodeError(t, batchWithRecord(recDeregister)); r != nil {
		t.Errorf("valid record: got %v, want no error", r)
	}
}

// TestDecode_IgnorableType tests that an unknown entry of an ignorable type (128 and above) is accepted, provided that
// its checksum is valid.
func TestDecode_IgnorableType(t *testing.T) {
	const entryType, version, plane, keyWidth = 200, 9, 1, 32
	entry := seal([]byte{entryType, version, plane, keyWidth, 'x', 'y'})
	dec, err := Decode(entry)
	if err != nil || dec.Type != entryType || dec.Version != version || dec.Value != nil {
		t.Errorf("Decode() = %+v, %v, want type %d, version %d and no value", dec, err, entryType, version)
	}
	entry[bodyOffset] ^= 1
	if r := decodeError(t, entry); r == nil || r.Unknown {
		t.Errorf("corrupt entry: got %v, want an error that is not marked Unknown", r)
	}
}

// TestDecode_EveryBitFlip tests that an entry is rejected if any bit is flipped, or if it is truncated.
func TestDecode_EveryBitFlip(t *testing.T) {
	for _, s := range samples() {
		entry := s.entry()
		for bit := range 8 * len(entry) {
			entry[bit/8] ^= 1 << (bit % 8)
			if Check(entry) == nil {
				t.Errorf("%s with bit %d of byte %d flipped: Check() = nil, want an error", s.name, bit%8, bit/8)
			}
			entry[bit/8] ^= 1 << (bit % 8)
		}
		for n := range entry {
			if Check(entry[:n]) == nil {
				t.Errorf("%s truncated to %d of %d bytes: Check() = nil, want an error", s.name, n, len(entry))
			}
		}
	}
}

// TestEncode_EveryField tests that every field of the entries and records survives a round trip.
func TestEncode_EveryField(t *testing.T) {
	record := func(rec any) func() []byte {
		return func() []byte { return encodeBatch(WorkerBatch{Session: sampleSession, Records: []any{rec}}) }
	}
	ops, sync := filled[registry.Ops](), filled[registry.SyncBatch]()
	ops.Session = registry.SessionID{} // encoded once per batch, not per record
	for _, tt := range []struct {
		want  any
		entry func() []byte
	}{
		{filled[registry.TermBegin](), func() []byte { return EncodeTermBegin(filled[registry.TermBegin]()) }},
		{filled[registry.LivenessReport](),
			func() []byte { return EncodeLivenessReport(filled[registry.LivenessReport]()) }},
		{filled[registry.EventCreate](), func() []byte { return EncodeCreateEvent(filled[registry.EventCreate]()) }},
		{filled[registry.EventRun](), func() []byte { return EncodeRunEvent(filled[registry.EventRun]()) }},
		{filled[registry.EventFinish](), func() []byte { return EncodeFinishEvent(filled[registry.EventFinish]()) }},
		{filled[registry.Member](), func() []byte { return EncodeSetMember(filled[registry.Member]()) }},
		{ops, record(ops)},
		{sync, record(sync)},
		{filled[registry.Registration](), record(filled[registry.Registration]())},
		{filled[registry.SyncStart](), record(filled[registry.SyncStart]())},
		{filled[registry.SyncEnd](), record(filled[registry.SyncEnd]())},
		{filled[Deregistration](), record(filled[Deregistration]())},
	} {
		dec, err := Decode(tt.entry())
		if err != nil {
			t.Errorf("%T: %v", tt.want, err)
			continue
		}
		got := dec.Value
		if b, ok := got.(WorkerBatch); ok {
			got = b.Records[0]
		}
		if !reflect.DeepEqual(got, tt.want) {
			t.Errorf("%T: got %+v\nwant %+v", tt.want, got, tt.want)
		}
	}
}

// TestEncodeFinishEvent_TruncatesText tests that long texts are truncated to MaxText at a rune boundary.
func TestEncodeFinishEvent_TruncatesText(t *testing.T) {
	long := strings.Repeat("x", MaxText-1) + "é and more"
	dec, err := Decode(EncodeFinishEvent(registry.EventFinish{
		ID: "e", State: registry.EventFailed, Detail: long,
		Workers: []registry.WorkerOutcome{{State: registry.EventFailed, Error: long}},
	}))
	if err != nil {
		t.Fatal(err)
	}
	e, want := dec.Value.(registry.EventFinish), strings.Repeat("x", MaxText-1)
	if e.Detail != want || e.Workers[0].Error != want {
		t.Errorf("got texts of %d and %d bytes, want %d", len(e.Detail), len(e.Workers[0].Error), len(want))
	}
}

// TestEncode_EmptyAndExtreme tests that a liveness report with zero or extreme values survives a round trip.
func TestEncode_EmptyAndExtreme(t *testing.T) {
	for _, l := range []registry.LivenessReport{
		{},
		{
			At:          math.MinInt64,
			LastSeen:    []registry.LastSeen{{Any: math.MaxInt64, Heartbeat: math.MinInt64}},
			SyncTimeout: math.MinInt64,
		},
	} {
		dec, err := Decode(EncodeLivenessReport(l))
		if err != nil || !reflect.DeepEqual(dec.Value, l) {
			t.Errorf("Decode() = %+v, %v, want %+v", dec.Value, err, l)
		}
	}
}

// TestVarint_RoundTrip tests that integers survive a round trip, and use the varint format of encoding/binary.
func TestVarint_RoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		u := rapid.Uint64().Draw(t, "u") >> rapid.IntRange(0, 63).Draw(t, "shift")
		i := rapid.Int64().Draw(t, "i") >> rapid.IntRange(0, 63).Draw(t, "shift")
		b := codec.AppendUint(nil, u)
		b = codec.AppendInt(b, i)
		r := codec.Reader{Data: b}
		gotU, gotI := r.Uint(), r.Int()
		r.End()
		if r.Err != nil || gotU != u || gotI != i {
			t.Fatalf("got %d, %d and error %v, want %d, %d", gotU, gotI, r.Err, u, i)
		}
		if n, _ := binary.Uvarint(b); n != u {
			t.Fatalf("binary.Uvarint() = %d, want %d", n, u)
		}
	})
}
